"""Builds the cluster of a plan: identities, validators, genesis, the configuration of each node.

No other file of the simulator constructs them.
"""

import hashlib
import random
from dataclasses import dataclass

from shoal.consensus.attest import AttestorConfig
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.members import MemberRecord
from shoal.consensus.ledger.records import Join, operation_bytes
from shoal.consensus.ledger.validators import Sign, Validators, Verify
from shoal.consensus.pbft.state import WINDOW_INTERVALS, Config
from tests.simulation.guests import Inviter, make_guest, make_hosts, make_strays
from tests.simulation.keys import Keyring
from tests.simulation.plan import TIMEOUT_MS, Plan

DECOYS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """A node's keys."""

    public: bytes
    sign: Sign
    config: Config
    attestor_config: AttestorConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Everything that is fixed before the first event."""

    mesh_id: bytes
    # The validators of epoch 0: the first of the identities, in the same order.
    validators: Validators
    genesis: Ledger
    identities: tuple[Identity, ...]
    verify: Verify
    # The faulty nodes: attackers, in the order of the plan's behaviours, and those with a rotten
    # disk.
    attackers: tuple[int, ...]
    rotten: frozenset[int]
    operations: tuple[Join, ...]
    burst: tuple[Join, ...]
    # Members that run no node and never leave, so their invitations are always valid.
    hosts: tuple[Inviter, ...]
    # Joins that the log may accept, and others that it must refuse.
    strays: tuple[Join, ...]
    # Well-formed operations that nobody submitted, for attackers to propose.
    decoys: tuple[bytes, ...]

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys of all nodes, those of the spare members last."""
        return tuple(identity.public for identity in self.identities)

    @property
    def window(self) -> int:
        return WINDOW_INTERVALS * self.validators.interval


def build_cluster(plan: Plan, rng: random.Random) -> Cluster:
    """The cluster of this plan; equal plans give equal clusters."""
    keyring = Keyring(f"{plan.mode}/{plan.seed}", real=plan.real_signatures)
    everybody = [keyring.identity(f"node{i}") for i in range(plan.validators + plan.spares)]
    pairs = sorted(everybody[: plan.validators], key=lambda pair: pair[0])
    pairs += everybody[plan.validators :]
    mesh_id = hashlib.sha256(f"mesh/{plan.seed}".encode()).digest()
    keys = tuple(public for public, _ in pairs[: plan.validators])
    validators = Validators(mesh_id, 0, keys, plan.stability_interval)
    member = MemberRecord("genesis:1", 1000, 500)
    hosts = make_hosts(keyring)
    initial_members = [public for public, _ in pairs] + [host.public for host in hosts]
    genesis = Ledger.genesis(
        mesh_id, [(public, member) for public in initial_members], keys, plan.stability_interval
    )
    faulty = rng.sample(range(plan.validators), len(plan.byzantine) + plan.rotten)
    strays = make_strays(keyring, mesh_id, [Inviter(*pair) for pair in pairs], rng)
    decoys = [make_guest(keyring, mesh_id, 1000 + i) for i in range(DECOYS)]
    return Cluster(
        mesh_id=mesh_id,
        validators=validators,
        genesis=genesis,
        identities=tuple(_identity(plan, validators, public, sign) for public, sign in pairs),
        verify=keyring.verify,
        attackers=tuple(faulty[: len(plan.byzantine)]),
        rotten=frozenset(faulty[len(plan.byzantine) :]),
        operations=tuple(make_guest(keyring, mesh_id, i) for i in range(plan.operations)),
        burst=tuple(make_guest(keyring, mesh_id, 100 + i) for i in range(plan.burst)),
        hosts=hosts,
        strays=strays,
        decoys=tuple(operation_bytes(join) for join in (*decoys, *strays)),
    )


def _identity(plan: Plan, validators: Validators, public: bytes, sign: Sign) -> Identity:
    return Identity(
        public=public,
        sign=sign,
        config=Config(me=public, timeout_ms=TIMEOUT_MS, retained=plan.retained),
        attestor_config=AttestorConfig(
            validators=validators, me=public, attempt_ms=30_000 if plan.mode == "slow" else 4_000
        ),
    )
