"""One simulated machine: a disk, a clock, a process that may have crashed, and a trainer.

The process is a real Replica and a real Attestor, connected as in the daemon. The trainer is a
stub that answers Propose and Check after a while. It derives the right anchor root from a hash,
where a real trainer would compute the anchor.
"""

import hashlib
from dataclasses import replace

from shoal.consensus.attest import Attestor
from shoal.consensus.ledger.ledger import Executed, Ledger
from shoal.consensus.ledger.records import Checkpoint, CheckpointRecord, CutEntry
from shoal.consensus.ledger.validators import Verify
from shoal.consensus.pbft.effects import (
    AttestorEvent,
    Committed,
    Decided,
    Effect,
    Linked,
    Propose,
    Received,
    Restored,
    Started,
    Submitted,
    TimerFired,
)
from shoal.consensus.pbft.messages import is_attestation
from shoal.consensus.recall import Recall, SeenVotes
from shoal.consensus.replica import Replica
from tests.simulation.clock import Clock
from tests.simulation.cluster import Identity
from tests.simulation.disk import Disk


def right_root(mesh_id: bytes, parent: bytes, height: int, attempt: int) -> bytes:
    """The root that every honest trainer computes for this candidate."""
    return hashlib.sha256(mesh_id + parent + bytes([height % 256, attempt % 256])).digest()


class SimulatedNode:
    """Only the disk and `applied` survive a crash.

    `index` is the number of the node; `process` is a separate number, since an attacker may run two
    processes with one key.
    """

    def __init__(
        self,
        index: int,
        process: int,
        identity: Identity,
        genesis: Ledger,
        *,
        verify: Verify,
        disk: Disk,
        clock: Clock,
    ) -> None:
        self.index = index
        self.process = process
        self.identity = identity
        self.genesis = genesis
        self.verify = verify
        self.disk = disk
        self.clock = clock
        self.applied = 0
        self.incarnation = 0
        # A node whose rows are damaged never runs again.
        self.buried = False
        # The epoch that it reported last, and the recipients of a Broadcast.
        self.epoch = 0
        self.others: tuple[int, ...] = ()
        self.replica: Replica | None = None
        self.attestor: Attestor | None = None
        # What the others have signed, and what they hold from this one.
        self.heard = SeenVotes({})
        self.recall: Recall | None = None

    @property
    def alive(self) -> bool:
        return self.replica is not None

    def crash(self) -> None:
        self.replica = self.attestor = self.recall = None
        self.incarnation += 1
        self.disk.crash()

    def boot(self, now_ms: int, *, observes: bool = False) -> list[tuple[str, list[Effect]]]:
        """Start the process from its rows; returns the effects of each state machine.

        observes: do not vote until `begin_voting`. Raises DamagedRows, and then there is no
        process."""
        rows = self.disk.load()
        self.clock.restart(now_ms)
        local_ms = self.clock.read(now_ms)
        sign, verify = self.identity.sign, self.verify
        config = replace(self.identity.config, observes=observes)
        self.replica = Replica.restore(config, self.genesis, rows, sign=sign, verify=verify)
        attests = replace(
            self.identity.attestor_config, validators=self.replica.validators, observes=observes
        )
        self.attestor = Attestor(attests, rows, sign=sign, verify=verify)
        self.heard = SeenVotes(rows)
        me = self.identity.public
        self.recall = Recall(me, self.replica, rows, verify) if observes else None
        return self._started(local_ms)

    def begin_voting(self, now_ms: int) -> list[tuple[str, list[Effect]]]:
        """The others hold nothing that this node has forgotten. Raises DamagedRows."""
        assert self.replica is not None and self.attestor is not None
        rows = self.disk.load()
        self.replica.begin_voting(rows)
        self.attestor = self.attestor.voting(rows)
        self.recall = None
        return self._started(self.clock.read(now_ms))

    def _started(self, local_ms: int) -> list[tuple[str, list[Effect]]]:
        assert self.replica is not None and self.attestor is not None
        effects = self.replica.step(local_ms, Started(self.applied))
        ledger = self.replica.ledger
        more = self.attestor.step(local_ms, Committed(ledger.height, ledger.record_digest))
        return [("replica", effects), ("attestor", more)]

    def receive(self, now_ms: int, sender: bytes, data: bytes) -> tuple[str, list[Effect]]:
        assert self.replica is not None and self.attestor is not None
        self.heard.note(sender, data)
        local_ms = self.clock.read(now_ms)
        if is_attestation(data):
            return "attestor", self.attestor.step(local_ms, Received(sender, data))
        return "replica", self.replica.step(local_ms, Received(sender, data))

    def fire(self, now_ms: int, machine: str, name: str) -> tuple[str, list[Effect]]:
        assert self.replica is not None and self.attestor is not None
        local_ms = self.clock.read(now_ms)
        if machine == "attestor":
            return machine, self.attestor.step(local_ms, TimerFired(name))
        return machine, self.replica.step(local_ms, TimerFired(name))

    def submit(self, now_ms: int, operation: bytes) -> tuple[str, list[Effect]]:
        assert self.replica is not None
        return "replica", self.replica.step(self.clock.read(now_ms), Submitted(operation))

    def link(self, now_ms: int, peer: bytes) -> tuple[str, list[Effect]]:
        assert self.replica is not None
        return "replica", self.replica.step(self.clock.read(now_ms), Linked(peer))

    def attest(self, now_ms: int, event: AttestorEvent) -> tuple[str, list[Effect]]:
        assert self.attestor is not None
        return "attestor", self.attestor.step(self.clock.read(now_ms), event)

    def applied_checkpoint(self, effect: Decided | Restored) -> Committed | None:
        """Store durably which effects were handled; returns the event for the attestor, if any."""
        if isinstance(effect, Restored):
            self.applied = effect.ledger.sequence
            return Committed(effect.ledger.height, effect.ledger.record_digest)
        self.applied = max(self.applied, effect.sequence)
        operation = effect.operation
        if isinstance(operation, Checkpoint) and isinstance(effect.result, Executed):
            return Committed(operation.record.height, operation.record.digest)
        return None

    def build_record(self, effect: Propose) -> CheckpointRecord:
        mesh_id, me = self.genesis.mesh_id, self.identity.public
        cut = (CutEntry(me, effect.height, hashlib.sha256(effect.parent).digest()),)
        return CheckpointRecord(
            mesh_id=mesh_id,
            height=effect.height,
            parent=effect.parent,
            round=effect.height,
            proposer=me,
            attempt=effect.attempt,
            anchor_root=right_root(mesh_id, effect.parent, effect.height, effect.attempt),
            cut=cut,
            parameters=b"parameters",
        )

    def is_right(self, record: CheckpointRecord) -> bool:
        expected = right_root(record.mesh_id, record.parent, record.height, record.attempt)
        return record.anchor_root == expected
