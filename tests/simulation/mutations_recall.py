"""Mutations of what a starting validator learns from the others about its own votes."""

from dataclasses import replace
from typing import Any

from shoal.consensus import recall, replica
from shoal.consensus.pbft.pending import Pending
from shoal.consensus.recall import Recall, SeenVotes
from shoal.consensus.replica import Replica
from tests.simulation.mutation import Mutant, Patch, replaced

NEW_DISK = (
    ("recalls", True),
    ("lost_disk", "new"),
    ("changes", 0),
    ("validators", 4),
    ("byzantine", ()),
    ("rotten", 0),
)
# Of seven validators two may be faulty: one that forgets, and an attacker.
AMONG_ATTACKERS = (*NEW_DISK, ("validators", 7), ("byzantine", ("stale",)))
OLDER_COPY = tuple((name, "copy" if name == "lost_disk" else value) for name, value in NEW_DISK)


def nobody_is_asked(patch: Patch) -> None:
    patch.set(Recall, "is_complete", lambda self, validators: True)


def one_answer_is_enough(patch: Patch) -> None:
    patch.set(Recall, "is_complete", lambda self, validators: bool(self._answered))


def others_votes_stop_one(patch: Patch) -> None:
    """Whoever has signed what is held against a node."""

    def is_known(self: Any, data: bytes) -> bool:
        with replaced(self, "_verify", lambda key, signed, signature: True):
            return bool(original(self, data))

    original = patch.set(Recall, "_is_known", is_known)


def nothing_is_kept(patch: Patch) -> None:
    patch.set(SeenVotes, "note", lambda self, sender, data: None)


def nothing_is_written(patch: Patch) -> None:
    patch.set(SeenVotes, "unwritten", lambda self: {})


def oldest_is_kept(patch: Patch) -> None:
    original = patch.set(recall, "_order", lambda data: tuple(-part for part in original(data)))


def any_vote_explains(patch: Patch) -> None:
    """A vote counts as known if there is any of its kind."""

    def remembers(self: Any, vote: Any) -> bool:
        return original(self, vote) or any(f"/{int(vote.kind)}/" in key for key in self._rows)

    original = patch.set(Recall, "_remembers", remembers)


def votes_while_asking(patch: Patch) -> None:
    def build_core(config: Any, *values: Any) -> Any:
        return original(replace(config, observes=False), *values)

    original = patch.set(replica, "build_core", build_core)


def votes_from_an_empty_memory(patch: Patch) -> None:
    def begin_voting(self: Any, rows: Any) -> None:
        original(self, {key: row for key, row in rows.items() if "vote/" not in key})

    original = patch.set(Replica, "begin_voting", begin_voting)


def wishes_forgotten(patch: Patch) -> None:
    def begin_voting(self: Any, rows: Any) -> None:
        original(self, rows)
        self._core.pending = Pending()

    original = patch.set(Replica, "begin_voting", begin_voting)


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="nobody asked for one's own votes", apply=nobody_is_asked, mode="heal", aim=NEW_DISK
    ),
    Mutant(
        name="one answer enough to vote",
        apply=one_answer_is_enough,
        mode="heal",
        aim=AMONG_ATTACKERS,
    ),
    Mutant(
        name="stopped by what others signed",
        apply=others_votes_stop_one,
        mode="heal",
        aim=AMONG_ATTACKERS,
    ),
    Mutant(name="votes of others not kept", apply=nothing_is_kept, mode="heal", aim=NEW_DISK),
    Mutant(
        name="votes of others kept in memory", apply=nothing_is_written, mode="heal", aim=NEW_DISK
    ),
    Mutant(name="oldest votes of others kept", apply=oldest_is_kept, mode="heal", aim=OLDER_COPY),
    Mutant(
        name="any old vote explains a new one", apply=any_vote_explains, mode="heal", aim=OLDER_COPY
    ),
    Mutant(name="votes while it still asks", apply=votes_while_asking, mode="heal", aim=NEW_DISK),
    Mutant(
        name="votes without its memory after asking",
        apply=votes_from_an_empty_memory,
        mode="heal",
        aim=(("recalls", True),),
    ),
    Mutant(
        name="wishes forgotten after asking",
        apply=wishes_forgotten,
        mode="heal",
        aim=(("recalls", True),),
    ),
)
