"""`shoal doctor`: check a node, its machine and its connection to the mesh.

Each check is a collector that gathers facts and a pure function that judges them. Checks run
concurrently with their own timeouts, so that a dead disk or network does not hide other findings.
None of them changes anything.
"""

import asyncio
import importlib.metadata
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from shoal import __version__
from shoal.node.commands.doctor import (
    directory_checks,
    disk_checks,
    machine_checks,
    mesh_checks,
    network_facts,
    peer_checks,
    port_checks,
    start_checks,
    torch_checks,
)
from shoal.node.commands.doctor.findings import (
    Finding,
    Report,
    fine,
    from_error,
    not_checked,
    problem,
)
from shoal.node.commands.doctor.time_limits import stretched
from shoal.node.common.errors import UserError
from shoal.node.common.memory import memory_facts
from shoal.node.common.refusal import last_refusal
from shoal.node.common.threads import aside
from shoal.node.identity.identity import Identity, short
from shoal.node.network.link_messages import PROTOCOL_VERSION
from shoal.node.settings.node_settings import CONFIG_NAME, Settings, load_settings
from shoal.node.storage.genesis import Genesis, load_document

# The directory is read first, since other checks need it; the rest runs concurrently.
PLACE_S_MAX = 3.0
CHECKS_S_MAX = 9.0
_PLACE = ("directory", "key", "key-backup")
# The checks of a start.
_START = ("votes", "genesis", "checkpoints")
_DISK = ("disk-space", "file-system", "fsync")
_HERE = ("node", "listen", "join", "inspect", "metrics", "commits", "training")
_MEMBERS = ("quorum", "peers", "clock", "protocol", "advertised")
_MACHINE = (
    "python",
    "libraries",
    "sqlite",
    "protobuf",
    "signatures",
    "open-files",
    "memory",
    "shared-memory",
)
_NO_DIRECTORY = "no directory was named (shoal doctor DIR)"
_SLOW_DISK = "check the system log for disk errors, or whether the network file system is mounted"


@dataclass
class Patient:
    """What is known of the node under examination; without a directory, only its machine."""

    directory: Path | None
    settings: Settings = field(default_factory=Settings)
    identity: Identity | None = None
    genesis: Genesis | None = None
    tokenizer: Mapping[str, bytes] = field(default_factory=dict)
    running: bool | None = None
    # Why the node is unknown, "" if it is known.
    unknown: str = ""
    # Whether the settings loaded; if not, `settings` are the defaults.
    configured: bool = True

    @property
    def trains_task(self) -> bool:
        """Whether it trains a task instead of text."""
        return self.genesis is not None and bool(self.genesis.task or self.genesis.kind)

    @property
    def parameters(self) -> int:
        """Number of model parameters, 0 if unknown."""
        return self.genesis.schema.layout.total if self.genesis is not None else 0

    @property
    def trains(self) -> bool:
        """Whether this node has a training process."""
        return self.settings.train.enabled


async def examine(
    directory: Path | None,
    *,
    clock: Callable[[], float] = time.time,
) -> Report:
    """Run all checks, in less than 15 s unless the machine is busy. clock: seconds since 1970."""
    began = time.monotonic()
    patient, findings = await _places(directory)
    here: asyncio.Future[network_facts.Here] = asyncio.get_running_loop().create_future()
    limit_s = stretched(CHECKS_S_MAX)
    parts: list[Awaitable[list[Finding]]] = [
        _within(_of_disk(patient), limit_s, _disk(patient)),
        *(_within((each,), limit_s, _start(patient, here, each)) for each in _START),
        _within(("torch", "device"), limit_s + 1.0, _torch(patient, limit_s)),
        _within(_HERE, limit_s, _here(patient, clock, here)),
        _within(_MEMBERS, limit_s, _members(patient, clock, here)),
        _within(_MACHINE, limit_s + 1.0, _machine(patient, here, limit_s)),
    ]
    for found in await asyncio.gather(*parts):
        findings += found
    if not patient.configured:
        patient.running = None
        findings = [_without_settings(each) for each in findings]
    genesis = patient.genesis
    return Report(
        directory=str(directory) if directory is not None else "",
        node_id=patient.identity.node_id.hex() if patient.identity is not None else "",
        mesh_id=genesis.mesh_id.hex() if genesis is not None else "",
        running=patient.running,
        seconds=time.monotonic() - began,
        findings=tuple(findings),
    )


def _without_settings(finding: Finding) -> Finding:
    """Drop findings that were based on defaults because the settings did not load."""
    if finding.check in (*_HERE, *_MEMBERS, "data", "disk-space", "device"):
        return not_checked(finding.check, "the settings do not load")
    return finding


async def _within(
    checks: Sequence[str], seconds: float, work: Awaitable[list[Finding]]
) -> list[Finding]:
    """The findings of some checks, or that they timed out."""
    try:
        async with asyncio.timeout(seconds):
            return await work
    except TimeoutError:
        return [
            problem(each, f"the disk did not respond within {seconds:.0f} s", _SLOW_DISK)
            if each == "directory"
            else not_checked(each, f"no response within {seconds:.0f} s")
            for each in checks
        ]


async def _places(directory: Path | None) -> tuple[Patient, list[Finding]]:
    """Read the directory and the settings."""
    if directory is None:
        patient = Patient(None, unknown=_NO_DIRECTORY)
        return patient, [not_checked(each, _NO_DIRECTORY) for each in ("configuration", *_PLACE)]
    patient = Patient(directory)
    limit_s = stretched(PLACE_S_MAX)
    try:
        findings = await aside(lambda: _read_places(patient, directory), limit_s)
    except TimeoutError:
        why = f"{directory} did not respond within {limit_s:.0f} s"
        checks = ("configuration", *_PLACE[1:])
        return Patient(None, unknown=why), [
            *(not_checked(each, why) for each in checks),
            problem("directory", why, _SLOW_DISK),
        ]
    return patient, findings


def _read_places(patient: Patient, directory: Path) -> list[Finding]:
    findings = []
    try:
        # The path of the file, so that a missing one is reported as such.
        patient.settings = load_settings(directory / CONFIG_NAME)
        findings.append(fine("configuration", f"{directory / CONFIG_NAME} loads"))
    except UserError as error:
        patient.configured = False
        findings.append(from_error("configuration", error, "correct that setting"))
    home = patient.settings.node.directory if _has_own(patient.settings) else directory
    patient.directory = home
    if not home.is_dir():
        why = f"there is no directory {home}"
        return [*findings, *(not_checked(each, why) for each in _PLACE[1:])]
    key, patient.identity = directory_checks.key_facts(home)
    findings.append(directory_checks.judge_key(key))
    with suppress(UserError):
        patient.genesis, patient.tokenizer = load_document(home / "genesis")
    if patient.identity is None:
        findings.append(not_checked("key-backup", "the key cannot be read"))
    else:
        findings.append(directory_checks.judge_backup(home, patient.identity.node_id))
    return findings


def _has_own(settings: Settings) -> bool:
    # The directory in a file is made absolute when loaded; the default is the empty path.
    return settings.node.directory != Path()


async def _start(
    patient: Patient, here: "asyncio.Future[network_facts.Here]", check: str
) -> list[Finding]:
    """Make one of the checks of a start, unless the node runs and has made it."""
    if patient.directory is not None and (await asyncio.shield(here)).running:
        return [fine(check, "checked by the running node when it started")]
    return [await aside(lambda: _check_of_start(patient, check), None)]


def _check_of_start(patient: Patient, check: str) -> Finding:
    home, genesis = patient.directory, patient.genesis
    if home is None or not home.is_dir():
        return not_checked(check, patient.unknown or f"there is no directory {home}")
    if check == "votes":
        return start_checks.judge_votes(home)
    if check == "genesis":
        return start_checks.judge_genesis(home)
    if genesis is None:
        return not_checked(check, "the genesis cannot be read")
    return start_checks.judge_checkpoints(home, genesis, patient.tokenizer)


def examine_files(directory: Path) -> list[Finding]:
    """Make only the checks that read the files of a node that is off; blocks."""
    patient = Patient(directory)
    found = _read_places(patient, directory)
    return [*found, *(_check_of_start(patient, each) for each in _START)]


def _of_disk(patient: Patient) -> tuple[str, ...]:
    """The names of the checks that _disk makes."""
    return ("data", *_DISK, *(("directory",) if patient.directory is not None else ()))


async def _disk(patient: Patient) -> list[Finding]:
    home, settings = patient.directory, patient.settings
    text = aside(lambda: directory_checks.text_facts(settings.train.data), None)
    place = home or Path.cwd()
    disk = aside(lambda: disk_checks.disk_facts(place, count=home is not None), None)
    facts, words = await asyncio.gather(disk, text)
    findings = [
        directory_checks.judge_text(
            words, sequence=settings.train.sequence, enabled=settings.train.enabled
        )
        if home is not None and not patient.trains_task and not settings.train.program
        else not_checked("data", patient.unknown or "a task or a program reads it, not the doctor")
    ]
    if home is not None:
        findings.append(disk_checks.judge_directory(facts))
    if not facts.is_directory:
        return [*findings, *(not_checked(each, "there is no directory") for each in _DISK)]
    anchor_bytes = 4 * patient.parameters
    return [
        *findings,
        disk_checks.judge_space(facts, anchor_bytes, settings.retention),
        disk_checks.judge_file_system(facts),
        disk_checks.judge_fsync(facts),
    ]


async def _torch(patient: Patient, limit_s: float) -> list[Finding]:
    facts = await aside(lambda: torch_checks.torch_facts(limit_s), None)
    device = patient.settings.train.device
    return [
        torch_checks.judge_torch(facts),
        torch_checks.judge_device(facts, device, patient.parameters, trains=patient.trains),
    ]


async def _machine(
    patient: Patient, here: "asyncio.Future[network_facts.Here]", limit_s: float
) -> list[Finding]:
    findings = await aside(machine_findings, None)
    # The memory check depends on whether the node already runs.
    await asyncio.wait((here,), timeout=limit_s)
    running = here.result().running if here.done() and not here.cancelled() else None
    memory = memory_facts()
    parameters, trains = patient.parameters, patient.trains
    return [
        *findings,
        machine_checks.judge_memory(memory, parameters, trains=trains, running=running),
        machine_checks.judge_shared_memory(memory, parameters, trains=trains, running=running),
    ]


def machine_findings() -> list[Finding]:
    """Check the installation, independent of any node."""
    import apsw
    from google.protobuf.internal import api_implementation

    def version(name: str) -> str:
        return importlib.metadata.version(name)

    return [
        machine_checks.judge_python(sys.version_info[:3]),
        machine_checks.judge_libraries(machine_checks.installed_libraries()),
        machine_checks.judge_sqlite(apsw.sqlite_lib_version()),
        machine_checks.judge_protobuf(api_implementation.Type(), version("protobuf")),
        machine_checks.judge_signatures(
            machine_checks.check_signatures(),
            f"pynacl {version('pynacl')} (libsodium), cryptography {version('cryptography')}",
        ),
        machine_checks.judge_open_files(machine_checks.open_files_limit()),
    ]


async def _here(
    patient: Patient,
    clock: Callable[[], float],
    here: "asyncio.Future[network_facts.Here]",
) -> list[Finding]:
    """Check the ports, and the status of the node if it runs."""
    identity, settings = patient.identity, patient.settings
    seen = await network_facts.look_here(settings.node, identity, clock())
    patient.running = seen.running
    here.set_result(seen)
    me = identity.node_id if identity is not None else b""
    findings = [port_checks.judge_port(each, me, running=seen.running) for each in seen.ports]
    findings.append(_node(patient, seen))
    if seen.status is None:
        why = _no_status(patient, seen)
        return [*findings, *(not_checked(each, why) for each in ("commits", "training"))]
    return [
        *findings,
        mesh_checks.judge_commits(seen.status),
        mesh_checks.judge_training(seen.status),
    ]


def _no_status(patient: Patient, seen: network_facts.Here) -> str:
    if patient.unknown:
        return patient.unknown
    return "this node is not running" if seen.running is False else "its status is not known"


def _node(patient: Patient, seen: network_facts.Here) -> Finding:
    if patient.running is None:
        why = "its key cannot be read, so it is unknown whether it runs"
        return not_checked("node", patient.unknown or why)
    left = last_refusal(patient.directory) if patient.directory is not None else ""
    return port_checks.judge_node(seen.ports, running=patient.running, left=left)


async def _members(
    patient: Patient,
    clock: Callable[[], float],
    here: "asyncio.Future[network_facts.Here]",
) -> list[Finding]:
    """Query other members, at the addresses that the running node knows if there is one."""
    settings, identity = patient.settings, patient.identity
    if identity is None:
        why = patient.unknown or "members only answer with the node's key"
        return [not_checked(each, why) for each in _MEMBERS]
    seen = await asyncio.shield(here)
    genesis = patient.genesis
    initial_members = (
        [(f.node_id, f.address) for f in genesis.initial_members] if genesis is not None else []
    )
    asked = network_facts.members_to_ask(identity.node_id, seen.status, settings, initial_members)
    peers = await asyncio.gather(
        *(network_facts.ask_member(*each, identity, clock) for each in asked)
    )
    carried = network_facts.carried(seen.status)
    peers = [
        replace(each, carried=each.looked is None and each.node_id.hex() in carried)
        for each in peers
    ]
    silent = {short(each.node_id) for each in peers if not each.answers}
    quorum = (
        mesh_checks.judge_quorum(seen.status, patient.directory or Path(), silent)
        if seen.status is not None
        else not_checked("quorum", _no_status(patient, seen))
    )
    refused = network_facts.refused_for_protocol(seen.status)
    alone = not asked and bool(initial_members)
    advertised = settings.node.advertised
    return [
        quorum,
        peer_checks.judge_peers(peers, alone=alone, running=seen.running),
        peer_checks.judge_clock(peers),
        peer_checks.judge_protocol(peers, PROTOCOL_VERSION, __version__, refused),
        peer_checks.judge_advertised(
            peers,
            advertised,
            running=seen.running,
            relays=seen.status.reached_through if seen.status is not None else (),
        ),
    ]
