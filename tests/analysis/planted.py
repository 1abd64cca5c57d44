"""Generated sites with planted people, and the analyses that a member may ask of them."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import pandas as pd

from shoal.analysis.errors import AnalysisError
from shoal.analysis.request import Request

ROWS = 110
OUTLIER = 7.654321e9
RARE, VISITORS, ADDRESS = "Erdheim-Chester", "Fibrodysplasia", "The Old Mill"
# What sets each planted person apart. They also have a unique marker and time, like everyone.
PLANTED = {
    "oldest": {"age": 97, "stated_age": 97, "died": 1},
    "positive woman": {"sex": "F", "hiv": 1},
    "rare diagnosis": {"diagnosis": RARE},
    "frequent visitor": {"age": 21, "stated_age": 21, "diagnosis": VISITORS},
    "without a sex": {"sex": None},
    "without a dose": {"dose": np.nan},
    "costly": {"cost": OUTLIER},
    "misstated": {"age": 60, "stated_age": 61},
    "newcomer": {},
}
# Each is alone in a cell. That a value is missing, or that a table has grown, is no secret.
IN_SMALL_CELLS = [*PLANTED][:4]
# The party of each site. The member runs the party of "b", and the planted people are at "d".
LAYOUTS = {
    "independent": {"a": "a", "b": "b", "c": "c", "d": "d"},
    "member first": {"b": "b", "c": "c", "d": "d", "e": "e"},
    "one party": {"a": "b", "b": "b", "c": "c", "d": "d", "e": "e"},
    "two sites": {"b": "b", "d": "d"},
}


@dataclass(frozen=True)
class Analysis:
    """A request, a site that is not asked, and whether "d" has saved its table again."""

    request: Request
    without: str = ""
    is_changed: bool = False


@dataclass
class World:
    """All rows, and the files of the sites. A row's index is its bit in a set of rows."""

    folder: Path
    layout: str
    seed: int
    has_visits: bool = True
    files: dict = field(default_factory=dict)

    def __post_init__(self):
        self.parties = LAYOUTS[self.layout]
        self.own = [site for site, party in self.parties.items() if party == "b"]
        self.rows = rows = _rows(np.random.default_rng(self.seed), self.parties, self.has_visits)
        self.planted = rows[rows.role != ""]
        self.folder.mkdir(parents=True)
        for site, part in rows.groupby("site"):
            self.files[site, False] = self._save(site, part[part.role != "newcomer"])
            self.files[site, True] = self.files[site, False]
        self.files["d", True] = self._save("moved", rows[rows.site == "d"][::-1], sep=";")

    def _save(self, name, rows, **options):
        path = self.folder / f"{name}.csv"
        rows.drop(columns=["site", "role"]).to_csv(path, index=False, **options)
        return f"{path}{'?record=patient' * self.has_visits}", rows.index.to_numpy()


def _rows(random, sites, has_visits):
    count = ROWS * len(sites)
    site, sex = np.repeat([*sites], ROWS), random.choice(["F", "M"], count)
    age, treated = random.integers(40, 80, count), random.integers(0, 2, count)
    # The member has enough positive women of its own to make a pooled count look safe.
    may_be_positive = (site == "b") | ((sex == "M") & (site != "d"))
    rows = pd.DataFrame(
        {
            "site": site,
            "role": "",
            "patient": [f"P{each}" for each in range(count)],
            "address": [f"{each} High Street" for each in range(count)],
            "age": age,
            "stated_age": age,
            "sex": sex,
            "hiv": (may_be_positive & (random.random(count) < 0.4)).astype(int),
            "treated": treated,
            "stage": random.choice(["I", "II", "III"], count),
            "diagnosis": random.choice(["asthma", "gout", "migraine"], count),
            "dose": random.uniform(1, 5, count).round(2),
            "cost": random.uniform(50, 150, count).round(2),
            "bmi": random.uniform(18, 35, count).round(1),
            "visits": random.poisson(6, count),
            "ill": (random.random(count) < 0.4 + 0.2 * treated).astype(int),
            "died": (random.random(count) < 0.65).astype(int),
        }
    )
    at_d = rows.index[site == "d"]
    for index, (role, values) in zip(at_d, PLANTED.items(), strict=False):
        for name, value in {"role": role, "sex": "M", **values}.items():
            rows.loc[index, name] = value
    # So many people share it that only its being an identifier protects it.
    rows.loc[at_d[-6:], "address"] = ADDRESS
    visits = [rows[rows.role == "frequent visitor"]] * (5 * has_visits)
    rows = pd.concat([rows, *visits], ignore_index=True)
    return rows.assign(
        marker=random.normal(7, 1, len(rows)).round(11),
        time=(1 + random.exponential(40, len(rows))).round(7),
    )


def stats(*columns, **options):
    return Analysis(Request("stats", columns=columns, **_tuples(options)))


def fit(formula, family="gaussian", **options):
    return Analysis(Request("fit", formula, family=family, **_tuples(options)))


def curves(formula, **options):
    return Analysis(Request("survival", formula, **_tuples(options)))


def _tuples(options):
    lists = {name: (options[name],) for name in ("where", "derive") if name in options}
    return options | {name: each for name, each in lists.items() if isinstance(each[0], str)}


def _valid(make):
    """Draw again until the request is valid. An invalid one never reaches another site."""

    def until_valid(*arguments, **options):
        for _ in range(100):
            with suppress(AnalysisError):
                return make(*arguments, **options)
        return make(*arguments, **options)

    return until_valid


@_valid
def draw(random, *, is_probing):
    """Return a random analysis. One that probes may use whatever sets the planted people apart."""

    def pick(ordinary, probing=()):
        choices = [*ordinary, *probing * is_probing]
        return choices[random.integers(len(choices))]

    def some(most, ordinary, probing=()):
        return [*dict.fromkeys(pick(ordinary, probing) for _ in range(random.integers(most) + 1))]

    def sometimes(chance, **options):
        return options if random.random() < chance else {}

    cut = pick((55, 60, 65), (22, 41, 79, 90))
    common = {
        "derive": (
            f"old = age >= {cut}",
            f"band = cut(age, c({cut}, {cut + pick((10,), (1, 8))}))",
            'late = merge(stage, "early" = c("I", "II"))',
            f"load = {pick(('marker * dose', 'log(marker)'), ('marker + 0 * age', 'marker / 1'))}",
        ),
        **sometimes(0.2, dictionary=_DICTIONARY),
        **sometimes(0.3, where=(pick(("age >= 50", 'stage != "I"'), _NEAR_FILTERS),)),
    }
    group = pick(("treated", "stage", "old", "late"), ("sex", "hiv", "diagnosis", "band"))
    kind = pick(("stats", "stats", "curves", "gaussian", "binomial", "poisson", "cox", "cox"))
    if kind == "stats":
        columns = some(3, ("marker", "age", "stage", "time", "load"), _TELLING_COLUMNS)
        columns = pick([columns] * 6, ([],))
        return stats(*columns, **common, **sometimes(0.6, by=group))
    survival = f"Surv(time, {pick(('died',) * 3, ('hiv', 'old'))})"
    strata = pick(("", "", " + strata(ill)"), (" + strata(diagnosis)",))
    step = sometimes(0.3, time_step=pick((1.0, 7.0), (1e-7,)))
    if kind == "curves":
        return curves(f"{survival} ~ {pick((group + strata, group, '1'))}", **common, **step)
    terms = some(3, (group, "age", "ns(bmi, df = 3)", "treated:age"), _TELLING_TERMS)
    options = (
        common
        | sometimes(0.2, validation=pick((0.3,), (0.005, 0.5)))
        | sometimes(0.15, robust=True)
        | sometimes(0.1, ridge=1.0)
        | sometimes(0.1, additive=True)
        | pick([{}] * 5 + [{"weights": "visits + 1"}, {"propensity": "treated ~ age + stage"}])
    )
    if kind == "cox":
        options |= step | sometimes(0.3, horizons=pick([(20.0, 40.0)], ((1.5, 20.0), (20.0, 20.5))))
        options |= sometimes(0.4 * (not strata), common_baseline=True)
        return fit(f"{survival} ~ {' + '.join(['marker', *terms])}{strata}", kind, **options)
    outcome = {
        "gaussian": pick(("marker",) * 4, ("cost", "load", "hiv")) + " ~ ",
        "binomial": pick(("ill",) * 2, ("hiv",)) + " ~ marker + ",
        "poisson": "visits ~ offset(log(time)) + ",
    }[kind]
    return fit(outcome + " + ".join(terms), kind, **options, **sometimes(0.15, site_term=True))


_DICTIONARY = {
    "age": {"type": "number", "range": [0, 120], "missing": [-99]},
    "sex": {"type": "category", "categories": ["M", "F", "X"]},
    "stage": {"type": "category", "categories": ["I", "II", "III", "IV"]},
    "diagnosis": {"type": "category"},
}
_NEAR_FILTERS = (
    "age < 90",
    "age > 30",
    "age > 90",
    "hiv == 0",
    'sex == "F"',
    "complete(dose)",
    "complete(sex)",
    'diagnosis %in% c("asthma", "gout", "migraine")',
)
_TELLING_COLUMNS = ("marker", "hiv", "sex", "diagnosis", "cost", "band", "old", "C(age)")
_TELLING_TERMS = (
    "sex",
    "hiv",
    "sex * hiv",
    "dose",
    "stated_age",
    "diagnosis",
    "cost",
    "stage",
    "ns(age, df = 3)",
    "ns(age, knots = c(60), Boundary.knots = c(45, 90))",
)


@_valid
def twisted(random, analysis, world):
    """Return nearly the same analysis."""
    request = analysis.request
    match random.integers(6):
        case 0:
            return replace(analysis, is_changed=True)
        case 1 if len(world.parties) > 2:
            return replace(analysis, without="d")
        case 2 if request.kind == "stats":
            request = replace(request, by=str(random.choice(["sex", "diagnosis", "band", "hiv"])))
        case 2 if request.kind == "fit":
            request = replace(request, formula=f"{request.formula} + dose")
        case 3:
            request = replace(request, derive=draw(random, is_probing=True).request.derive)
        case _:
            request = replace(request, where=(*request.where, str(random.choice(_NEAR_FILTERS))))
    return replace(analysis, request=request)
