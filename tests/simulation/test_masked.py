"""Masked sums under faults, and planted mistakes that the simulator must see."""

import sys

import pytest

from shoal.gossip.masking import groups, member, ring
from shoal.gossip.masking import round as rounds
from shoal.gossip.masking.shares import SHARE_BYTES
from tests.simulation.invariants import Violation
from tests.simulation.masked import run_masked

BATCHES = [range(first, first + 10) for first in range(0, 40, 10)]
# Short schedules that show every planted mistake.
SEEDS = (12, 22, 25)


@pytest.mark.parametrize("seeds", BATCHES, ids=lambda seeds: str(seeds[0]))
def test_no_sum_is_wrong_and_none_is_lost(seeds) -> None:
    assert sum(run_masked("heal" if seed % 2 else "core", seed) for seed in seeds) >= 10


def everywhere(patch, module, name, value) -> None:
    """Replace a function wherever the protocol has imported it."""
    original = getattr(module, name)
    for known, importer in list(sys.modules.items()):
        if known.startswith("shoal.gossip.masking.") and vars(importer).get(name) is original:
            patch.setattr(importer, name, value)


def tells_both(patch) -> None:
    told = member.Member._told

    def wrong(self, opened):
        found = told(self, opened)
        for place in found:
            keys = opened.keys_at(place)
            mine = opened.group.index(self.me)
            key = self._sealing_key(opened.group[place], keys.mask_key)
            both = member.unseal(key, keys.dealt[mine].sealed)
            if mine % 2:
                found[place] = both[:SHARE_BYTES]
        return found

    patch.setattr(member.Member, "_told", wrong)


def reuses_masks(patch) -> None:
    made = member.Member.__init__

    def wrong(self, me, *, draw, shared_with):
        made(self, me, draw=lambda count: me[:1] * count, shared_with=shared_with)

    patch.setattr(member.Member, "__init__", wrong)


def counts_late_updates(patch) -> None:
    heard = rounds.Heard.of.__func__

    def wrong(cls, height, messages):
        return heard(cls, 0, [(_Any(header), message) for header, message in messages])

    patch.setattr(rounds.Heard, "of", classmethod(wrong))


class _Any:
    """A header of whatever height."""

    height = -1

    def __init__(self, header) -> None:
        self.key, self.sender = header.key, header.sender


def ignores_the_absent(patch) -> None:
    def wrong(self):
        known = [place for place, each in enumerate(self.group) if each in self.keys]
        return tuple(p for p in known if not self.updates or self.group[p] in self.updates)

    patch.setattr(rounds.Round, "able", property(wrong))


MISTAKES = {
    "both secrets of a member are told": tells_both,
    "one mask hides two updates": reuses_masks,
    "an update of an earlier round counts": counts_late_updates,
    "masks with those who left stay in the sum": ignores_the_absent,
    "the ring is too small": lambda patch: everywhere(
        patch, ring, "width_for", lambda members: members.bit_length()
    ),
    "both of a pair add their mask": lambda patch: everywhere(
        patch, rounds, "sign_of", lambda place, other: 1
    ),
    "fewer than agreed are enough": lambda patch: everywhere(
        patch, groups, "needed", lambda members: max(1, members // 2)
    ),
    "the own mask is not taken off": lambda patch: patch.setattr(
        rounds, "own_mask", lambda seed, label, like: rounds.mask_for(bytes(32), like)
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_planted_mistakes_are_seen(mistake, monkeypatch) -> None:
    for seed in SEEDS:
        run_masked("heal", seed)
    MISTAKES[mistake](monkeypatch)
    assert any(map(fails, SEEDS))


def fails(seed) -> bool:
    try:
        run_masked("heal", seed)
    except Violation:
        return True
    return False
