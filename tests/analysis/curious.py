"""A member that follows the protocol, keeps all that it receives, and searches that for secrets.

It knows every query, every sum, its own sites' answers, the results and the errors.
The other sites decline an analysis if they are told that it overlaps with an earlier one.
Without secure aggregation it also knows each other site's answers. The other sites' rows are used
only to judge what it has found: which people a count is of, and whether a number is someone's.
"""

import json
import re
from collections import defaultdict
from unittest import mock

import numpy as np

from shoal.analysis import in_process, sparse_counts
from shoal.analysis.columns import categories
from shoal.analysis.columns.cells import cells_in
from shoal.analysis.errors import AnalysisError
from shoal.analysis.fixed_point import MOMENTS_LENGTH, Moments, decode_reals
from shoal.analysis.models.glm import mean_of
from shoal.analysis.models.system import Derivatives
from shoal.analysis.overlaps import footprint_of, overlaps
from shoal.analysis.request import Limits
from shoal.analysis.site import answer_query, usable_rows
from shoal.analysis.site_data import USED, WHOLE
from shoal.tables.errors import TableError
from shoal.tables.read import fingerprint
from tests.analysis.planted import ADDRESS, IN_SMALL_CELLS, OUTLIER, RARE, VISITORS

LEAST = 5
# The planted values have more digits, so that no difference has one by chance.
TOLERANCE = 1e-9
NAMES = (RARE, VISITORS, ADDRESS)


class Member:
    """What the member has received in a series of analyses."""

    def __init__(self, world):
        self.world, self._footprints = world, defaultdict(list)
        self._names = None
        # Sums of columns, other numbers, hashes, texts, and counts with the rows that they count.
        self.totals, self.numbers, self.keys, self.texts = set(), set(), set(), []
        self.counted, self.found = {0: "nothing"}, set()
        # The errors, and the outcomes of the threshold tests.
        self.refusals, self.flags = [], []

    def ask(self, analysis):
        """Run an analysis, and return its result or None."""
        world, answers = self.world, {}
        names = [each for each in world.parties if each != analysis.without]
        parties = [world.parties[each] for each in names]
        sources = {each: world.files[each, analysis.is_changed] for each in names}
        self._indices = [indices for _, indices in sources.values()]
        others = [place for place, each in enumerate(names) if each not in world.own]

        def answer(site, query):
            answers[site.place] = answer_query(site, query)
            return answers[site.place]

        def observe(query, sums, sites):
            views = [([sites[each]], answers[each]) for each in others]
            if sites[0].study.is_secure:
                own = sum(each for place, each in answers.items() if place not in others)
                views = [([sites[each] for each in others], sums - own)]
            ends = np.cumsum([each.length for each in query.questions])[:-1]
            for behind, rest in views:
                for question, words in zip(query.questions, np.split(rest, ends), strict=True):
                    self._decode(question, words, behind)

        try:
            self._approve(
                analysis.request, {names[at]: sources[names[at]][0] for at in others}, names
            )
            with mock.patch.object(in_process, "answer_query", answer):
                result = in_process.run_in_process(
                    analysis.request,
                    {name: source for name, (source, _) in sources.items()},
                    observe=observe,
                    parties=[*map(parties.index, parties)],
                    seed=b"%d" % world.seed,
                )
        except AnalysisError as error:
            if "inconsistent" in str(error):
                raise
            self.refusals.append(str(error))
            return None
        self.texts += [json.dumps(result.to_json()), result.text()]
        return result

    def _approve(self, request, sources, names):
        """Raise AnalysisError if one of these sites is told of an overlap."""
        found = {}
        # A node tells of other sites from the records of its jobs (exact_results.py).
        if self._names not in (None, names):
            raise AnalysisError("declined")
        self._names = names
        for name, source in sources.items():
            try:
                rows, _ = usable_rows(source, request, Limits(), names.index(name))
            except TableError as error:
                raise AnalysisError(error.shared) from None
            found[name] = footprint_of("job", fingerprint(source), request, rows)
            if overlaps(found[name], self._footprints[name], LEAST):
                raise AnalysisError("declined")
        for name, each in found.items():
            self._footprints[name].append(each)

    def _decode(self, question, words, sites):
        name, arguments = question.function.__name__, question.arguments
        if len(words) % MOMENTS_LENGTH == 0:
            for each in Moments.decode(words):
                if 0 < each.count <= len(self.world.rows) and 0 <= each.squares < 1e30:
                    self.totals.add(float(each.total))
                    self.numbers.add(float(each.squares))
        if "width" in arguments:
            keys = [*(sparse_counts._decode(words, arguments["width"]) or ())]
            self.keys.update(keys)
            self.numbers.update(np.array(keys, np.int64).view(np.float64).tolist())
        self.keys.update(arguments.get("keys", ()))
        if name == "random_if_set":
            self.flags.append((words != 0).tolist())
        elif name == "weighted_keys":
            prime = categories._PRIME
            rows = (each for each in words.reshape(-1, 3).tolist() if each[0] % prime)
            self.keys.update(total * pow(weight, -1, prime) % prime for weight, total, _ in rows)
        elif name in ("encoded_share", "noisy_share"):
            self._decode_derivatives(words, arguments["share"], **arguments["arguments"])
        elif name == "risk_set_sums":
            self._decode_risk_sets(words, **arguments)
        elif name in ("rows_in", "counts_below", "cohort_counts"):
            getattr(self, f"_decode_{name}")(words, sites, **arguments)

    def _decode_derivatives(self, words, share, scaled=None, point=None, **_):
        """Recover X'X and X'y, wherever the derivatives are linear in them."""
        if share.__name__ != "glm_share" or scaled.design.offset:
            return
        family, sums = scaled.family, Derivatives.decode(words, len(point))
        if family == "gaussian":
            products, outcome = sums.information, sums.gradient + sums.information @ point
            outcome = outcome * scaled.outcome_deviation + products[0] * scaled.outcome_mean
        elif point[1:].any():
            return
        else:
            mean = mean_of(family, point[0])
            products = sums.information / (mean * (1 - mean * (family == "binomial")))
            outcome = sums.gradient + mean * products[0]
        back = np.diag([1, *scaled.deviations])
        back[0, 1:] = scaled.means
        products, outcome = back.T @ products @ back, back.T @ outcome
        self.numbers.update([*products.ravel().tolist(), *outcome.tolist()])
        # A column of 0 and 1 equals its square. Each two of them give a table of four counts.
        flags = np.flatnonzero(abs(products.diagonal() - products[0]) < 1e-6)
        both, sizes = products[np.ix_(flags, flags)], products[0, flags]
        if scaled.design.outcome.levels or scaled.design.outcome.name == "hiv":
            both, sizes = np.vstack([both, outcome[flags]]), np.append(sizes, outcome[0])
        first, second = sizes[:, None], sizes[: len(flags)]
        cells = np.array([both, first - both, second - both, sizes[0] - first - second + both])
        if ((abs(cells - cells.round()) < 1e-7) & (cells > 0.5) & (cells < LEAST - 0.5)).any():
            self.found.add("a small cell in the derivatives")

    def _decode_risk_sets(self, words, model):
        if not model.point.any():
            sums = decode_reals(words, 6)[len(model.common.times) :]
            sums = sums.reshape(-1, 1 + len(model.point))
            raw = sums[:, :1] * model.scaled.means + sums[:, 1:] * model.scaled.deviations
            self.numbers.update(raw.ravel().tolist())

    def _rows(self, sites, chosen, rows=USED):
        """Return a set of rows as the bits of a number."""
        mask = np.zeros(len(self.world.rows), bool)
        for site in sites:
            mask[self._indices[site.place][site.rows[rows].places[chosen(site)]]] = True
        return _bits(mask)

    def _count(self, count, rows, what):
        assert count == rows.bit_count(), f"{what} is not the count that the member takes it for"
        self.counted.setdefault(rows, what)
        if 0 < count < LEAST:
            self.found.add(f"the count {count} in {what}")

    def _decode_rows_in(self, words, sites, axes, rows=USED):
        cells = {site: cells_in(site.rows[rows], axes) for site in sites}
        for cell, count in enumerate(words.tolist()):
            members = self._rows(sites, lambda site, cell=cell: cells[site] == cell, rows)
            self._count(count, members, f"the cells of {[each.value.name for each in axes]}")

    def _decode_counts_below(self, words, sites, source, cuts):
        values, last = {}, 0
        for site in sites:
            rows = site.rows[source.rows]
            is_inside = cells_in(rows, source.group) == 0
            values[site] = np.where(is_inside, rows.numbers(source.value), np.nan)
        for cut, count in zip(cuts, np.diff(words, prepend=0).tolist(), strict=True):
            below = self._rows(sites, lambda site, cut=cut: values[site] < cut, source.rows)
            self._count(count, below ^ last, f"the bins of {source.value.name}")
            self.counted.setdefault(last := below, f"the bins of {source.value.name}")

    def _decode_cohort_counts(self, words, sites, steps):
        conditions = len(sites[0].study.request.conditions)
        for passed in (conditions, *map(steps.index, {*steps})):
            left = self._rows(sites, lambda site, passed=passed: site.passed >= passed, WHOLE)
            excluded = words[3 + steps[passed] :].sum() if passed < conditions else 0
            self._count(words[:3].sum() + excluded, left, "the flow chart")

    def leaks(self):
        """Return the secrets that the member has found."""
        text = "\n".join([*self.texts, *self.refusals])
        found = {*self.found, *self._values(text), *self._counts()}
        found |= {f"the name {each}" for each in NAMES if each in text}
        found |= {f"the hash of {each}" for each in NAMES if categories._key(each) in self.keys}
        return sorted(found)

    def _values(self, text):
        shown = map(float, re.findall(r"(?<![\w.])\d+\.\d+(?:e[-+]?\d+)?", text))
        numbers = np.array(sorted({0.0, *self.totals, *self.numbers, *shown}))
        if (abs(numbers / OUTLIER - 1) < 1e-4).any():
            yield "the cost of the costly"
        # Larger numbers do not have the digits to match.
        numbers = numbers[abs(numbers) < 1e6]
        totals = np.array([each for each in self.totals if abs(each) < 1e6])
        unions = np.unique(totals[:, None] + totals)
        for role, rows in self.world.planted.groupby("role"):
            for column in ("marker", "time"):
                values = {*rows[column], rows[column].sum()}
                # The last is what a person adds to the squares of marker + hiv.
                values |= {each * each for each in values} | {2 * rows[column].sum() + 1}
                if any(
                    _has(numbers, numbers + each)
                    or _has(numbers, each - numbers)
                    or _has(unions, np.append(totals + each, totals - each))
                    for each in values
                ):
                    yield f"the {column} of the {role}"

    def _counts(self):
        """Yield each two counts that differ just by people of the planted small cells."""
        secret, alike = _bits(self.world.rows.role.isin(IN_SMALL_CELLS)), defaultdict(list)
        for rows, what in self.counted.items():
            alike[rows & ~secret].append(what)
        yield from (f"the difference of {' and '.join(it)}" for it in alike.values() if it[1:])


def _bits(mask):
    return int.from_bytes(np.packbits(mask).tobytes())


def _has(ascending, wanted):
    starts, ends = (np.searchsorted(ascending, wanted + it * TOLERANCE) for it in (-1, 1))
    return (ends > starts).any()
