"""Compare the sums that a job wants with those that the sites have disclosed before.

Two sums of one column reveal the people in which their rows differ. The *distance* of a set of rows
is the number of people by which it differs from the nearest union of an earlier part's cells. The
sites test their distances like any other count, so a set is *near* if few people separate it.
"""

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from shoal.analysis.columns.cells import Axes, cells_in, rows_in, size_of
from shoal.analysis.errors import AnalysisError
from shoal.analysis.expression import COLUMN, COMPLETE
from shoal.analysis.memory import ROWS, DisclosedSums, Part
from shoal.analysis.query import Steps, ask, both, integers
from shoal.analysis.site_data import USED, WHOLE, Rows, SiteData
from shoal.analysis.study import PARTIES_MIN, Study
from shoal.analysis.threshold import announce, few
from shoal.analysis.variables import lookup
from shoal.tables.table import Column, Integers, Mask

# The kinds of parts: totals of the subjects, only counts of their own categories or intervals, and
# the outcome of a model.
SUMS, COUNTS, BINS, MODEL = "sums", "counts", "bins", "model"
_COMPARED = {SUMS: (SUMS, COUNTS), COUNTS: (SUMS, COUNTS)}


@dataclass(frozen=True)
class Wanted:
    """Sums of some columns over the cells of a cross table."""

    kind: str
    subjects: tuple[str, ...]
    axes: Axes = ()
    rows: str = USED

    @property
    def size(self) -> int:
        """The number of cells."""
        return size_of(self.axes)


def near(study: Study, wanted: Wanted, *, kinds: tuple[str, ...] = ()) -> Steps[Mask]:
    """Return whether each cell, each cell with all before it, and the earlier rows are near.

    The result has a row for each subject. `kinds` are those of the earlier parts to compare with.
    """
    shape = len(wanted.subjects), 2 * wanted.size + 1
    if not study.overlaps:
        return np.zeros(shape, bool)
    found = yield from few(study, distances, shape[0] * shape[1], wanted=wanted, kinds=kinds)
    return found.reshape(shape)


def remember(*wanted: Wanted) -> Steps[None]:
    """Have the sites record sums. Run it beside the question that opens them."""
    yield from ask(record, 1, wanted=wanted)


def open_sums(opening: Steps[Integers], *wanted: Wanted) -> Steps[Integers]:
    """Return the sums of a question, after the sites have recorded them."""
    return (yield from both(opening, remember(*wanted)))[0]


def open_counts(wanted: Wanted) -> Steps[Integers]:
    """Return the number of rows in each cell, after the sites have recorded that."""
    return open_sums(ask(rows_in, wanted.size, axes=wanted.axes), wanted)


def has_history(data: SiteData) -> bool:
    """Return whether this site has disclosed anything."""
    return bool(data.memory.earlier)


def refusal(study: Study, wanted: Iterable[Wanted], kinds: tuple[str, ...] = ()) -> Steps[str]:
    """Return why these sums cannot be disclosed, and what would work."""
    found = yield from announce(study, nearest_jobs, wanted=tuple(wanted), kinds=kinds)
    jobs = dict(each for own in found for each in own or ())
    earlier = "; ".join(f"job {name}, {text:.200}" for name, text in [*jobs.items()][-2:])
    return (
        f"its rows or groups differ by fewer than {study.least} people from those of "
        f"{earlier or 'another of its results'}, so the difference would describe those people. "
        f"Use that job's rows, or a cohort that differs by {study.least} people in each of its "
        "groups. To give several analyses one cohort, pass --where 'complete(A, B)' with all their "
        "columns, from the first one on"
    )


def check_sites(study: Study) -> Steps[None]:
    """Raise AnalysisError if the difference from an earlier job would be some site's own sums."""
    if study.overlaps and study.least > 1:
        for name, sites in filter(None, (yield from announce(study, job_with_other_sites))):
            raise AnalysisError(
                f"job {name} analysed the same people with other sites ({sites:.300}), so the "
                "difference would be the sums of single sites. Ask the same sites; or add sites "
                "and pass --no-secure-aggregation, with which each agrees to show its own sums"
            )


def job_with_other_sites(data: SiteData) -> tuple[str, str] | None:
    """Return the name and the sites of a disclosure that lacks or adds too few parties."""
    own, parties = data.memory.own, data.memory.parties
    columns = {*map(str.lower, data.rows[WHOLE].table.columns)}
    for disclosure in data.memory.earlier:
        added = {parties.get(each, each) for each in own.sites.keys() - disclosure.sites.keys()}
        shows_added = own.is_secure and 0 < len(added) < PARTIES_MIN
        shows_absent = disclosure.is_secure and disclosure.sites.keys() - own.sites.keys()
        is_related = any(columns.intersection(each.subjects) for each in disclosure.parts)
        if (shows_added or shows_absent) and is_related and _has_same_people(data, disclosure):
            return disclosure.name, ", ".join(disclosure.sites.values())
    return None


def _has_same_people(data: SiteData, disclosure: DisclosedSums) -> bool:
    if (matches := _matches(data, disclosure)) is None:
        return False
    # Rows of unrelated tables also agree in a few columns, but not nearly all of them.
    stored = len(data.memory.get(disclosure.parts[0].cells))
    is_same = np.count_nonzero(matches >= 0) > 0.9 * max(stored, len(matches))
    return bool(is_same) or bool(
        disclosure.dataset and disclosure.dataset == data.memory.own.dataset
    )


def record(data: SiteData, wanted: tuple[Wanted, ...]) -> Integers:
    """Answer `remember`."""
    memory, whole = data.memory, data.rows[WHOLE]
    if not memory.own.columns:
        columns = {name.lower(): _hashes(each) for name, each in whole.table.columns.items()}
        memory.own = replace(
            memory.own,
            columns={name: memory.put(each) for name, each in columns.items()},
            people="" if whole.people is None else memory.put(whole.people),
        )
    for each in wanted:
        memory.add(replace(_part(data, each), cells=memory.put(_cells(data, each))))
    return integers(0)


def _part(data: SiteData, wanted: Wanted) -> Part:
    conditions = data.study.request.conditions
    values = [*conditions, *(each.value for each in wanted.axes)]
    definitions = (each.definition for each in values)
    drawn = {repr(each) for each in definitions if each.operator not in (COLUMN, COMPLETE)}
    by = " and ".join(each.value.name.lstrip("`") for each in wanted.axes if each.size > 1)
    return Part(
        wanted.kind,
        tuple(each.lower() for each in wanted.subjects),
        tuple(sorted({name.lower() for each in values for name in each.columns if name[0] != "`"})),
        zlib.crc32(repr(sorted(drawn)).encode()),
        "",
        f"{wanted.kind} of {', '.join(wanted.subjects)} ({wanted.rows} rows)"
        + (f" in {wanted.size} cells by {by}" if by else ""),
    )


def _cells(data: SiteData, wanted: Wanted) -> Integers:
    """Return the cell of each row of the whole table."""
    rows, count = data.rows[wanted.rows], len(data.rows[WHOLE])
    if len(rows) == count:
        return cells_in(rows, wanted.axes)
    cells = np.full(count, -1)
    cells[rows.places] = cells_in(rows, wanted.axes)
    return cells


def _hashes(column: Column) -> Integers:
    """Return a short hash of each cell, which does not depend on how the column was read."""
    values = column.values
    if len(column.categories):
        values = lookup(column, [*map(_number_for, column.categories)])
    bits = np.where(np.isnan(values), np.inf, values + 0.0).view(np.int64)
    return np.asarray((bits ^ bits >> 32) * -0x61C8864680B583EB >> 49)


def _number_for(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return zlib.crc32(text.encode())


def _related(
    data: SiteData, wanted: Wanted, subject: str, kinds: Iterable[str]
) -> Iterator[tuple[DisclosedSums, Part]]:
    """Yield the earlier parts from which a sum of this subject could be subtracted."""
    new, name = _part(data, wanted), subject.lower()
    kinds = kinds or _COMPARED.get(wanted.kind, (wanted.kind,))
    for disclosure in (*data.memory.earlier, data.memory.own):
        is_same_table = disclosure.fingerprint == data.memory.own.fingerprint
        for part in (each for each in disclosure.parts if each.kind in kinds):
            is_transposed = name in part.context and {*part.subjects} & {*new.context}
            # Counts that differ only through missing values describe no group that one can choose.
            is_harmless = (
                COUNTS in (new.kind, part.kind)
                and (is_same_table or subject == ROWS)
                and new.selection == part.selection
                and (wanted.size > 1 or new.kind == COUNTS)
            )
            if (
                name in part.subjects or (is_transposed and new.kind == COUNTS)
            ) and not is_harmless:
                yield disclosure, part


def distances(data: SiteData, wanted: Wanted, kinds: tuple[str, ...]) -> Integers:
    """Count the people that separate each set of `near` from the nearest earlier part."""
    found = np.full((len(wanted.subjects), 2 * wanted.size + 1), data.study.least)
    for own, subject in zip(found, wanted.subjects, strict=True):
        # Without any earlier part, this site's people are all new.
        each = [it for _, it in _distances(data, wanted, subject, kinds)]
        own[:] = np.min(each, axis=0) if each else _from_nothing(data, wanted)
    return found


def nearest_jobs(data: SiteData, wanted: tuple[Wanted, ...], kinds: tuple[str, ...]) -> object:
    """Return the earlier jobs whose rows are nearly these, in a way that all sites share."""
    return sorted(
        {
            (disclosure.name, disclosure.analysis)
            for each in wanted
            for subject in each.subjects
            for disclosure, found in _distances(data, each, subject, kinds)
            if disclosure is not data.memory.own
            and ((found > 0) & (found < data.study.least)).any()
        }
    )


def _from_nothing(data: SiteData, wanted: Wanted) -> Integers:
    rows = data.rows[wanted.rows]
    people = rows.count_people(cells_in(rows, wanted.axes), wanted.size)
    return np.minimum(integers(people, people.cumsum(), data.study.least), data.study.least)


def _distances(
    data: SiteData, wanted: Wanted, subject: str, kinds: Iterable[str]
) -> Iterator[tuple[DisclosedSums, Integers]]:
    whole = data.rows[WHOLE]
    column = whole.table.columns.get(subject)
    is_absent = np.zeros(len(whole), bool) if column is None else np.isnan(column.values)
    new = wanted.kind, wanted.axes, wanted.rows, zlib.crc32(np.packbits(is_absent).data)
    for disclosure, part in _related(data, wanted, subject, kinds):
        compare = partial(_compare, data, wanted, is_absent, disclosure, part)
        if (found := whole.cached((new, part.cells, disclosure.fingerprint), compare)) is not None:
            yield disclosure, found


def _compare(
    data: SiteData, wanted: Wanted, is_absent: Mask, disclosure: DisclosedSums, part: Part
) -> Integers | None:
    """Return the distances from one part, among the rows that have a value."""
    whole, least = data.rows[WHOLE], data.study.least
    old = stored = data.memory.get(part.cells)
    new, is_gone = _cells(data, wanted), np.zeros(len(stored), bool)
    if disclosure.fingerprint != data.memory.own.fingerprint:
        if (matches := _matches(data, disclosure)) is None:
            return None
        is_gone = np.bincount(matches + 1, minlength=len(stored) + 1)[1:] == 0
        old = np.append(np.append(stored, -1)[matches], stored[is_gone])
        new = np.append(new, np.full(is_gone.sum(), -1))
    new[: len(whole)][is_absent] = -1
    # A value that was summed then still counts if this job's dictionary calls it missing.
    if wanted.kind != SUMS:
        old[: len(whole)][is_absent] = -1
    if np.array_equal(new, old):
        return np.zeros(2 * wanted.size + 1, np.int64)
    # Models of clearly different rows differ in all their estimates, and not by one group's people.
    if wanted.kind == MODEL and wanted.size > 1 and ((old < 0) != (new < 0)).any():
        return None
    people = whole.people
    if people is not None:
        gone = data.memory.get(disclosure.people) if disclosure.people else np.arange(len(stored))
        people = np.append(people, len(whole) + 1 + gone[is_gone])
    everyone = Rows(whole.table, np.arange(len(new)), people)
    width = int(old.max(initial=0)) + 2
    pairs = np.bincount((new + 1) * width + old + 1, minlength=(wanted.size + 1) * width)
    table = pairs.reshape(-1, width)
    sets = np.vstack([table[1:], table[1:].cumsum(axis=0)])
    found = []
    for index, inside in enumerate(sets):
        is_joined = 2 * inside > table.sum(axis=0)
        is_joined[0] = False
        count = int(np.where(is_joined, table.sum(axis=0) - inside, inside).sum())
        if people is not None and 0 < count < least * everyone.rows_per_person:
            cell = index % wanted.size
            is_inside = new == cell if index == cell else (new >= 0) & (new <= cell)
            count = everyone.people_among(is_inside != is_joined[old + 1])
        found.append(count)
    # The reverse: all earlier rows against the nearest union of the new cells.
    is_joined = 2 * table[:, 1:].sum(axis=1) > table.sum(axis=1)
    is_joined[0] = False
    return np.minimum(
        integers(found, everyone.people_among((old >= 0) != is_joined[new + 1])), least
    )


def _matches(data: SiteData, disclosure: DisclosedSums) -> Integers | None:
    """Return each row's place in the table of a disclosure, or -1. None is for an unrelated
    table."""
    whole = data.rows[WHOLE]
    if disclosure.fingerprint == data.memory.own.fingerprint:
        return np.arange(len(whole))

    def match() -> Integers | None:
        columns = {name.lower(): each for name, each in whole.table.columns.items()}
        if not (common := sorted(columns.keys() & disclosure.columns.keys())):
            return None
        new = _row_keys(_hashes(columns[name]) for name in common)
        old = _row_keys(data.memory.get(disclosure.columns[name]) for name in common)
        _, own, theirs = np.intersect1d(new, old, return_indices=True)
        matches = np.full(len(new), -1)
        matches[own] = theirs
        return matches

    return whole.cached((disclosure.fingerprint, *disclosure.columns), match)


def _row_keys(columns: Iterable[Integers]) -> Integers:
    """Return a key for each row. Equal rows differ by their rank among each other."""
    keys = np.zeros(1, np.int64)
    for each in columns:
        keys = (keys ^ keys >> 29 ^ each) * -0x61C8864680B583EB
    order = np.argsort(keys, kind="stable")
    keys[order] += np.arange(len(keys)) - np.searchsorted(keys[order], keys[order])
    return keys
