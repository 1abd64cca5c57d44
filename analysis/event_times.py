"""Discover the times at which events happen at any site."""

from dataclasses import dataclass

import numpy as np

from shoal.analysis.column import Mask, Table
from shoal.analysis.design import Factor
from shoal.analysis.errors import AnalysisError
from shoal.analysis.query import Floats, Integers, Steps, ask, integers
from shoal.analysis.request import Request
from shoal.analysis.site_data import Selection, SiteData
from shoal.analysis.sparse_counts import encode_counts, summed_counts

TIMES_MAX = 20_000


@dataclass(frozen=True)
class EventTimes:
    """Ascending times, and the number of events at each."""

    times: Floats
    events: Integers


def follow_up(table: Table, request: Request, outcome: Factor) -> tuple[Floats, Mask]:
    """Return each row's time, and whether it ends with an event."""
    assert request.parsed.time
    # Adding zero turns -0.0 into 0.0, which has other bits.
    return table.columns[request.parsed.time.name].values + 0.0, outcome.read(table) == 1


def own_event_times(times: Floats, is_event: Mask) -> EventTimes:
    """Return the event times of some rows."""
    return EventTimes(*np.unique(times[is_event], return_counts=True))


def common_event_times(outcome: Factor, selection: Selection) -> Steps[EventTimes]:
    """Return the event times of all sites; raises AnalysisError if there are too many."""
    rows = {"outcome": outcome.to_json(), "selection": selection}
    distinct, too_many = (yield from ask(distinct_times, 2, **rows)).tolist()
    counts = None
    if not too_many:
        counts = yield from summed_counts(events_by_time, distinct, TIMES_MAX, **rows)
    if counts is None:
        raise AnalysisError(
            f"there are more than {TIMES_MAX:,} different event times; round them with a time step"
        )
    return EventTimes(integers([*counts]).view(np.float64), integers([*counts.values()]))


def distinct_times(data: SiteData, outcome: object, selection: Selection) -> Integers:
    """Answer with the number of event times, and whether they alone exceed the limit."""
    count = len(_own(data, outcome, selection).times)
    return integers(count, count > TIMES_MAX)


def events_by_time(data: SiteData, outcome: object, selection: Selection, width: int) -> Integers:
    """Answer with the number of events for each time, whose bits are its key."""
    own = _own(data, outcome, selection)
    keys = own.times.view(np.int64).tolist()
    return encode_counts(dict(zip(keys, own.events.tolist(), strict=True)), width)


def _own(data: SiteData, outcome: object, selection: Selection) -> EventTimes:
    table = data.rows(selection)
    return own_event_times(*follow_up(table, data.request, Factor.from_json(outcome)))


QUESTIONS = (distinct_times, events_by_time)
