"""A member that tries to tell two tables apart from all that it receives in a private job.

It knows both tables and controls the first site. It records the queries of one run, and has the
other sites answer them again: with the same secrets and the other table, which shows what the
person changes, and with other secrets, which shows the noise. Neither looks into the mechanism.
"""

import math

import numpy as np
from dp_accounting import get_epsilon_gaussian
from scipy import stats

from shoal.analysis.errors import AnalysisError
from shoal.analysis.query import drive
from shoal.analysis.union import names_in
from shoal.tables.errors import TableError

DELTA, RUNS, DOUBT = 1e-5, 60, 0.001


def transcript(steps, sites):
    """Return the queries of a run, as far as it gets."""
    queries = []

    def total(query):
        queries.append(query)
        return sum(each.answer(query) for each in sites)

    try:
        drive(steps, total)
    except AnalysisError:
        # Every site computes this message from the sums, so it tells nothing further.
        return queries
    return queries


def view(queries, make_sites):
    """Return the numbers and the texts that a member sees, after it has subtracted its own part."""
    numbers, texts = [], set()
    try:
        others = make_sites()[1:]
        for query in queries:
            ends = np.cumsum([each.length for each in query.questions])[:-1]
            parts = np.split(sum(each.answer(query) for each in others), ends)
            for question, part in zip(query.questions, parts, strict=True):
                if question.function.__name__ == "found":
                    texts.update(names_in(part))
                elif question.function.__name__ != "search":
                    numbers.append(part)
    except (AnalysisError, TableError) as error:
        return np.zeros(0), {f"refusal: {getattr(error, 'shared', error)}"}
    return np.concatenate(numbers).astype(float), texts


def lower_bounds(steps, sites_of, people):
    """Return a lower bound of epsilon for each person. `sites_of` takes a person and a seed."""
    queries = transcript(steps, sites_of(None, 0))
    views = [view(queries, lambda seed=seed: sites_of(None, seed)) for seed in range(RUNS)]
    numbers, usual = np.array([each for each, _ in views]), set().union(*(it for _, it in views))
    bounds = {}
    for name, person in people.items():
        changed, texts = view(queries, lambda person=person: sites_of(person, 0))
        # A refusal or a name that no run without the person has.
        is_exposed = any(each.startswith("refusal") or "secret" in each for each in texts - usual)
        bounds[name] = math.inf if is_exposed else _of_shift(changed - numbers[0], numbers)
    return bounds


def _of_shift(shift, numbers):
    """Weigh each number by half of the runs, and measure the test's power on the other half."""
    first, second = np.split(numbers[:, shift != 0], 2)
    shift = shift[shift != 0]
    if not len(shift):
        return 0.0
    if not first.std(axis=0).all():
        return math.inf
    weights = shift / first.var(axis=0)
    degrees = len(second) - 1
    most = (second @ weights).std(ddof=1) * math.sqrt(degrees / stats.chi2.ppf(DOUBT, degrees))
    return get_epsilon_gaussian(max(most / (weights @ shift), 0.01), DELTA)


def of_event(without, present):
    """Return a lower bound of epsilon from how often an event occurs without and with a person."""
    least = stats.binomtest(sum(present), len(present)).proportion_ci(1 - DOUBT).low
    most = stats.binomtest(sum(without), len(without)).proportion_ci(1 - DOUBT).high
    return math.log(max(least - DELTA, 1e-9) / most)
