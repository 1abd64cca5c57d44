"""Tell the processes of one key apart: only one at a time may take part.

Each start signs a boot: the count of starts in its directory, and a nonce. A later boot replaces an
earlier one whose process no longer answers. While it does, or with the same count, the new process
is refused: its directory is a copy, or a backup that does not know what the key has signed since.
This is no reason for eviction: only conflicting votes do harm, and those are evidence in
themselves.
"""

import secrets

from shoal.consensus.recall import SeenVotes
from shoal.node.common.errors import PeerError
from shoal.node.common.signals import Signal
from shoal.node.identity.identity import Identity, short
from shoal.node.identity.signed_statements import NONCE_BYTES, Boot, parse_boot

# gRPC metadata key of a refusal that carries the other boot as proof.
PROOF_METADATA = "shoal-boot-bin"


class Boots:
    """This process's signed boot, and the newest one that each peer has sent."""

    def __init__(
        self, identity: Identity, mesh_id: bytes, count: int, seen_votes: SeenVotes | None = None
    ) -> None:
        """count: how often this key has started; seen_votes: stores the newest boots of other
        members."""
        self._mesh_id = mesh_id
        self._identity = identity
        self._seen_votes = seen_votes or SeenVotes({})
        self._known = {
            boot.node_id: (boot, statement)
            for statement in self._seen_votes.starts()
            if (boot := parse_boot(statement, mesh_id)) is not None
        }
        # Notified when `successor` or `rival` is set.
        self.refused = Signal()
        self.begin(count)

    def begin(self, count: int) -> None:
        """Sign a new boot, since others know an earlier one with this count or a later one."""
        mine = Boot(self._identity.node_id, count, secrets.token_bytes(NONCE_BYTES))
        self.own = mine.statement(self._identity.sign(mine.signed_bytes(self._mesh_id)))
        self._mine = mine
        # The boot of a process that has replaced this one.
        self.successor: Boot | None = None
        # The boot of another process, which a peer cited when it refused this one. Anybody can
        # replay an old boot, so it matters only if all peers refuse this process.
        self.rival: Boot | None = None

    def newest(self, peer: bytes) -> bytes:
        """The newest boot that is known of this peer, b"" for none."""
        return self._known[peer][1] if peer in self._known else b""

    def behind(self, statement: bytes) -> int:
        """Return the count of another boot of this key that is no older than this one, else 0."""
        boot = self._other(statement)
        return boot.count if boot is not None and boot.count >= self._mine.count else 0

    def note_rival(self, statement: bytes) -> None:
        """Record the boot that a peer sent as proof when it refused this process."""
        boot = self._other(statement)
        if boot is None:
            return
        if boot.count > self._mine.count:
            self.successor = boot
        else:
            self.rival = boot
        self.refused.notify()

    def _other(self, statement: bytes) -> Boot | None:
        """The boot of another process with this key, if that is what the statement is."""
        boot, mine = parse_boot(statement, self._mesh_id), self._mine
        is_other = boot is not None and boot.node_id == mine.node_id and boot.nonce != mine.nonce
        return boot if is_other else None

    def check(self, peer: bytes, statement: bytes, *, answers: bool) -> bool:
        """Return whether a process replaces another one with the same key.

        answers: whether the process with this peer's newest known boot still responds. Raises
        PeerError for a process that may not run alongside it.
        """
        boot = parse_boot(statement, self._mesh_id)
        if boot is None or boot.node_id != peer:
            raise PeerError(
                "bad-signature",
                "the peer's signed restart counter is invalid",
            )
        known, proof = self._known.get(peer, (boot, statement))
        if boot.nonce == known.nonce:
            self._learn(boot, statement)
            return False
        if boot.count < known.count:
            raise PeerError(
                "stale-boot",
                f"node {short(peer)} has been restarted, but this connection is from an older "
                "process or an old copy of its directory",
                proof=proof,
            )
        if answers and boot.count > known.count:
            raise PeerError(
                "key-in-use",
                f"another process is already running as node {short(peer)}",
                proof=proof,
            )
        # If two processes start at the same time, every member keeps the same one.
        if boot.count == known.count and not (answers and boot.nonce < known.nonce):
            why = f"another process of node {short(peer)} has the same start count"
            raise PeerError("two-processes", why, proof=proof)
        self._learn(boot, statement)
        return True

    def _learn(self, boot: Boot, statement: bytes) -> None:
        if self.newest(boot.node_id) != statement:
            self._known[boot.node_id] = (boot, statement)
            self._seen_votes.note_start(boot.node_id, statement)
