"""The mesh parameters of each validator epoch, following the changes that a quorum approved.

An epoch's record carries them as bytes that are opaque to consensus: empty for the genesis values,
or all changeable parameters in a fixed layout. A quorum can agree on any bytes, so invalid ones
change nothing. This is a pure function of the record and therefore the same on every node. A
checkpoint is computed with the parameters of the epoch whose validators certify it.
`shoal verify` has its own parser (node/verify/parameters.py).
"""

from collections.abc import Iterable
from dataclasses import asdict
from struct import Struct, error

import structlog

from shoal.aggregation.rules.mesh_parameters import CHANGEABLE, DECLARED, FIXED, MeshParameters
from shoal.consensus.ledger.changes import Approve, Change, ChangeKind
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.records import parse_operation
from shoal.consensus.replica import Replica
from shoal.node.common.errors import PeerError

log = structlog.get_logger()

VERSIONS = sorted({DECLARED[name].since for name in CHANGEABLE})


def _layout(version: int) -> tuple[list[str], Struct]:
    """Return the field names and binary layout of a record version. Byte 0 is the version."""
    names = [name for name in CHANGEABLE if DECLARED[name].since <= version]
    return names, Struct(">B" + "".join(DECLARED[name].code for name in names))


def encode(mesh: MeshParameters) -> bytes:
    """Encode the changeable parameters for an epoch's record; they must be in range."""
    assert not mesh.problems(), "parameters out of range"
    names, layout = _layout(VERSIONS[-1])
    return layout.pack(VERSIONS[-1], *(getattr(mesh, name) for name in names))


def decode(data: bytes, genesis: MeshParameters) -> MeshParameters:
    """Decode an epoch's record; raises PeerError("bad-parameters") if it is invalid."""
    if not data:
        return genesis
    if data[0] not in VERSIONS:
        raise PeerError(
            "bad-parameters",
            f"the record has version {data[0]}, but this release reads only {VERSIONS}",
        )
    names, layout = _layout(data[0])
    try:
        _, *values = layout.unpack(data)
    except error as problem:
        raise PeerError("bad-parameters", str(problem)) from None
    decoded = dict(zip(names, values, strict=True))
    switches = (name for name in names if isinstance(DECLARED[name].low, bool))
    decoded |= {name: bool(decoded[name]) for name in switches if decoded[name] in (0, 1)}
    mesh = MeshParameters(**decoded, **{name: getattr(genesis, name) for name in FIXED})
    problems = mesh.problems()
    # Only creating a mesh checks that these fit its privacy and its strategy.
    if (mesh.ends or mesh.epochs) and not genesis.ends:
        problems.append("the mesh was created without a fixed run length, so none can be set")
    for name in ("stage_shrink", "min_members", "rounds", "screening"):
        if getattr(mesh, name) and not getattr(genesis, name):
            problems.append(f"the mesh was created with {name} = 0, so it cannot be raised")
    if problems:
        raise PeerError("bad-parameters", "; ".join(problems))
    return mesh


def follow(genesis: MeshParameters, records: Iterable[bytes]) -> MeshParameters:
    """Return the parameters after these epochs; `records` holds those of epoch 1 and later."""
    mesh = genesis
    for number, data in enumerate(records, 1):
        mesh = _after(mesh, data, genesis, number)
    return mesh


def _after(
    before: MeshParameters, data: bytes, genesis: MeshParameters, number: int
) -> MeshParameters:
    try:
        mesh = decode(data, genesis)
    except PeerError as problem:
        log.warning("parameters.ignored", epoch=number, why=str(problem))
        return before
    if mesh != before:
        log.info("parameters.changed", epoch=number, **differences(before, mesh))
    return mesh


def differences(before: MeshParameters, after: MeshParameters) -> dict[str, str]:
    """Changes by name: "2.0 -> 3.0"."""
    old, new = asdict(before), asdict(after)
    return {name: f"{old[name]} -> {new[name]}" for name in old if old[name] != new[name]}


class ParametersInForce:
    """The mesh parameters of each epoch, and of the epoch that this node is in."""

    def __init__(self, genesis: MeshParameters, replica: Replica) -> None:
        self._genesis = genesis
        self._replica = replica
        # The model's thread reads it as well; both threads would add the same value.
        self._known = {0: genesis}

    def now(self) -> MeshParameters:
        """Parameters of the current epoch."""
        last = self._replica.validators.epoch
        for number in range(len(self._known), last + 1):
            data = self._replica.epochs.record(number).parameters
            self._known[number] = _after(self._known[number - 1], data, self._genesis, number)
        return self._known[last]

    def decided(self, ledger: Ledger) -> MeshParameters | None:
        """The parameters that a quorum has decided for the next epoch, if any."""
        if ledger.next_parameters is None:
            return None
        try:
            return decode(ledger.next_parameters, self._genesis)
        except PeerError:
            return None

    def refusal(self, signed: bytes, ledger: Ledger) -> str:
        """Return why this node refuses to relay an approval, or "" if it relays it."""
        operation = parse_operation(signed)
        if not isinstance(operation, Approve) or operation.change.kind is not ChangeKind.PARAMETERS:
            return ""
        if ledger.next_parameters is not None:
            return "parameters-decided"
        try:
            decode(operation.change.parameters, self._genesis)
        except PeerError as problem:
            return problem.reason
        return ""


def change_to(mesh: MeshParameters) -> Change:
    """Return the ledger change that applies these parameters."""
    return Change(ChangeKind.PARAMETERS, parameters=encode(mesh))
