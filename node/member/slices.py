"""Fetches this member's slice of each update, for aggregation/rules/sliced_tally.py."""

import structlog

from shoal.aggregation.rules.rule import Slice, Tally
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import short
from shoal.node.member.calls import AddSlice, DownloadSlice
from shoal.node.member.procedures import Procedure, Procedures
from shoal.node.network.transfers import FetchFailed

log = structlog.get_logger()

# After this many attempts, the round goes on with whole updates, which any member can relay.
ATTEMPTS, RETRY_S = 3, 1.0


def fetch_slices(run: Procedures, tally: Tally) -> Procedure[None]:
    """Start one download for each slice, as soon as the head of its update is here."""
    known: tuple[Slice, ...] = ()

    def has_news() -> bool:
        return tally.wanted_slices() is not known

    while True:
        yield from run.until(has_news)
        before, known = known, tally.wanted_slices()
        for each in known:
            if each not in before:
                run.attempt(_fetch(run, tally, each))


def _fetch(run: Procedures, tally: Tally, wanted: Slice) -> Procedure[None]:
    words = None
    for attempt in range(ATTEMPTS):
        if attempt:
            yield from run.sleep(RETRY_S)
        if wanted not in tally.wanted_slices():
            return
        try:
            words = yield from DownloadSlice(wanted)
            break
        except (FetchFailed, PeerError) as error:
            log.info("slice.failed", member=short(wanted.member), why=str(error))
    yield from AddSlice(wanted, words)
