"""The benchmark's workloads (a dataset with a model) and its rows (a workload with a split)."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.federated import datasets
from benchmarks.federated.datasets import Data
from benchmarks.federated.extraction import Extraction
from benchmarks.federated.learner import Learner
from benchmarks.federated.pretrained import Instruction, TextClassifier, TokenClassifier
from benchmarks.federated.text_tasks import PairClassifier, Regression

MEMBERS = 4
IID, DIRICHLET, BY_GROUP = "iid", "dirichlet:0.1", "label"
TOGETHER, FOUNDER, LATE = "together", "founder", "late"
JOB = "job"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Workload(NamedTuple):
    """A dataset and how to learn it."""

    name: str
    source: str
    read: Callable[[Path], Data]
    learner: Learner
    # Where the search for a learning rate starts.
    first_rate: float
    # The split on which FedAvg is tuned.
    hardest_split: str = BY_GROUP
    # The only learning rates to try, where trials are expensive.
    rates: tuple[float, ...] = ()


class Row(NamedTuple):
    """A line of the table. The fields after `split` affect only Shoal."""

    name: str
    workload: Workload
    split: str
    settings: tuple[str, ...] = ()
    # With TOGETHER, `shoal init` creates all members. Otherwise the first invites the others:
    # before training starts with FOUNDER, and after it has finished a run alone with LATE.
    # With JOB, the members are the sites of a consortium, and the first proposes a job.
    start: str = TOGETHER


BANKING77 = Workload(
    "banking77",
    "banking77",
    datasets.banking77,
    TextClassifier(MINILM, epochs=3, batch=16),
    first_rate=1e-3,
)
DISTILBERT = Workload(
    "banking77-distilbert",
    "banking77",
    partial(datasets.banking77, size=1000, spare=400),
    TextClassifier("distilbert/distilbert-base-uncased", epochs=3, batch=16),
    first_rate=1e-3,
)
PAIRS = Workload(
    "pairs",
    "banking77",
    partial(datasets.banking77_pairs, size=3000, spare=700),
    PairClassifier(MINILM, epochs=3, batch=16, local_steps=1),
    first_rate=1e-3,
    hardest_split=DIRICHLET,
)
NCBI = Workload(
    "ncbi",
    "ncbi-disease",
    partial(datasets.ncbi_disease, size=1200, spare=400),
    TokenClassifier(MINILM, epochs=3, batch=16),
    first_rate=1e-3,
    hardest_split=IID,
)
MTS_DIALOG = Workload(
    "mts-dialog",
    "mts-dialog",
    partial(datasets.mts_dialog, size=600, spare=100),
    Instruction(SMOLLM, epochs=3, batch=4, local_steps=1, client_batch=3),
    first_rate=3e-3,
    rates=(3e-3,),
)
BANKING77_JSON = Workload(
    "banking77-json",
    "banking77",
    partial(datasets.banking77_json, size=288, spare=40, test=200),
    Extraction(SMOLLM, epochs=3, batch=4),
    first_rate=1e-3,
    rates=(1e-3, 3e-3),
)
RATINGS = Workload(
    "ratings",
    "movietweetings",
    partial(datasets.movie_ratings, size=2000),
    Regression(MINILM, epochs=3, batch=16),
    first_rate=3e-4,
)

_SECURE = "privacy.secure_aggregation=true"
_CLEAR = (
    Row("banking77-label", BANKING77, BY_GROUP),
    Row("banking77-founder", BANKING77, BY_GROUP, start=FOUNDER),
    Row("pairs", PAIRS, DIRICHLET),
    Row("banking77-distilbert", DISTILBERT, BY_GROUP),
    Row("mts-dialog", MTS_DIALOG, IID),
    Row("banking77-dp-label", BANKING77, BY_GROUP, ("privacy.epsilon=8",)),
    Row("ncbi", NCBI, IID),
    Row("ratings-late", RATINGS, BY_GROUP, start=LATE),
)
# A job has secure aggregation by default.
_JOBS = (Row("banking77-json", BANKING77_JSON, BY_GROUP, start=JOB),)


def _with_secure(row: Row) -> list[Row]:
    """Return a row, and the same with secure aggregation if its members start together."""
    settings = (*(row.settings or ["privacy.mode=none"]), _SECURE)
    secure = row._replace(name=f"{row.name}-secure", settings=settings)
    return [row, secure] if row.start == TOGETHER else [row]


ROWS = {each.name: each for row in _CLEAR for each in _with_secure(row)}
ROWS |= {row.name: row for row in _JOBS}
