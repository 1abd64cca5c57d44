"""The benchmark's workloads (a dataset with a model) and its rows (a workload with a split)."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.federated import datasets, example_tasks, nltk_datasets
from benchmarks.federated.datasets import Data
from benchmarks.federated.learner import Learner
from benchmarks.federated.pretrained import (
    Chat,
    ImageClassifier,
    Instruction,
    TextClassifier,
    TokenClassifier,
)
from benchmarks.federated.speech import Speech
from benchmarks.federated.text_tasks import (
    MultiLabel,
    PairClassifier,
    Regression,
    Retrieval,
    Summarisation,
)
from shoal.gossip.masking.groups import MEMBERS_MIN

MEMBERS = 4
IID, DIRICHLET, BY_GROUP = "iid", "dirichlet:0.1", "label"
# IID, but the first member has only this share of the data, and the others share the rest.
SMALL_FIRST, SMALL_SHARE = "small-first", 0.02
# The size of the k-th member is proportional to 1 / k**2: 70%, 18%, 8% and 4% with four members.
UNEQUAL_BY_GROUP = "unequal-label"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Workload(NamedTuple):
    """A dataset and how to learn it. The baselines' epochs are those that Shoal chooses."""

    name: str
    title: str
    source: str
    read: Callable[[Path], Data]
    learner: Learner
    # Where the search for a learning rate starts.
    first_rate: float
    # The split on which FedAvg is tuned.
    hardest_split: str = BY_GROUP
    # The CPU time at which the test metric first reaches this value is recorded.
    milestone: float | None = None
    # The only learning rates to try, where trials are expensive.
    rates: tuple[float, ...] = ()


class Row(NamedTuple):
    """A line of the table. The fields from `settings` to `slow` affect only Shoal."""

    name: str
    title: str
    workload: Workload
    split: str
    settings: tuple[str, ...] = ()
    joins_late: bool = False
    # Each late member joins only after the run with the previous one has ended.
    in_turn: bool = False
    # The members that finish a run before the late ones join.
    early: int = 1
    # The number of members with slower hardware (slow_machines.py).
    slow: int = 0
    members: int = MEMBERS

    @property
    def split_name(self) -> str:
        """The split as the results file names it."""
        return with_members(self.split, self.members)


def with_members(name: str, members: int) -> str:
    """Return the name of a result or a file that depends on the number of members."""
    return name if members == MEMBERS else f"{name}-{members}-members"


BANKING77 = Workload(
    "banking77",
    "Banking77, MiniLM",
    "banking77",
    datasets.banking77,
    TextClassifier(MINILM, epochs=3, batch=16),
    first_rate=1e-3,
    milestone=0.85,
)
DISTILBERT = Workload(
    "banking77-distilbert",
    "Banking77 (1,000 examples), DistilBERT",
    "banking77",
    partial(datasets.banking77, size=1000, spare=400),
    TextClassifier("distilbert/distilbert-base-uncased", epochs=3, batch=16),
    first_rate=1e-3,
)
DISTILBERT_FULL = Workload(
    "banking77-distilbert-full",
    "Banking77, DistilBERT",
    "banking77",
    datasets.banking77,
    replace(DISTILBERT.learner, local_steps=2),
    first_rate=3e-4,
)
BERT = Workload(
    "banking77-bert",
    "Banking77 (3,000 examples), BERT",
    "banking77",
    partial(datasets.banking77, size=3000, spare=900),
    TextClassifier("google-bert/bert-base-uncased", epochs=3, batch=16),
    first_rate=3e-4,
)
PAIRS = Workload(
    "pairs",
    "Banking77 (3,000 sentence pairs), MiniLM",
    "banking77",
    partial(datasets.banking77_pairs, size=3000, spare=700),
    PairClassifier(MINILM, epochs=3, batch=16, local_steps=1),
    first_rate=1e-3,
    hardest_split=DIRICHLET,
)
NCBI = Workload(
    "ncbi",
    "NCBI-disease NER (1,200 sentences), MiniLM",
    "ncbi-disease",
    partial(datasets.ncbi_disease, size=1200, spare=400),
    TokenClassifier(MINILM, epochs=3, batch=16),
    first_rate=1e-3,
    hardest_split=IID,
)
NCBI_FULL = NCBI._replace(
    name="ncbi-full",
    title="NCBI-disease NER, MiniLM",
    read=datasets.ncbi_disease,
)
MENTIONS = Workload(
    "mentions",
    "NCBI-disease (3,000 sentences, two labels), MiniLM",
    "ncbi-disease",
    partial(datasets.ncbi_mentions, size=3000, spare=700),
    TextClassifier(MINILM, epochs=3, batch=16, local_steps=1),
    first_rate=3e-4,
    hardest_split=DIRICHLET,
)
TOPICS = Workload(
    "topics",
    "MedQuAD (2,000 sentences, four topics), MiniLM",
    "medquad",
    partial(datasets.medquad_topics, size=2000, spare=800, test=2000),
    TextClassifier(MINILM, epochs=3, batch=16, local_steps=1),
    first_rate=1e-3,
)
TREC = Workload(
    "trec",
    "TREC questions (50 labels), MiniLM",
    "qc",
    partial(nltk_datasets.trec, test=1000),
    BANKING77.learner,
    first_rate=1e-3,
)
REUTERS = Workload(
    "reuters",
    "Reuters (3,000 shortened articles), MiniLM",
    "reuters",
    partial(nltk_datasets.reuters, size=3000, spare=700),
    BANKING77.learner,
    first_rate=1e-3,
)
POLARITY = Workload(
    "polarity",
    "Movie reviews (3,000 sentences, two labels), MiniLM",
    "sentence_polarity",
    partial(nltk_datasets.sentence_polarity, size=3000, spare=700, test=3000),
    MENTIONS.learner,
    first_rate=3e-4,
    hardest_split=DIRICHLET,
)
MEDQUAD = Workload(
    "medquad",
    "MedQuAD (600 shortened answers, `--epochs 3`), SmolLM2 with LoRA",
    "medquad",
    partial(datasets.medquad, size=150, spare=20, test=50),
    Chat(SMOLLM, epochs=3, batch=4),
    first_rate=3e-4,
    rates=(3e-4, 1e-3, 3e-3),
)
MTS_DIALOG = Workload(
    "mts-dialog",
    "MTS-Dialog (600 shortened dialogues, `--epochs 3`), SmolLM2 with LoRA",
    "mts-dialog",
    partial(datasets.mts_dialog, size=600, spare=100),
    Instruction(SMOLLM, epochs=3, batch=4, local_steps=1, client_batch=3),
    first_rate=3e-3,
    rates=(3e-3,),
)
CHOICES = Workload(
    "choices",
    "Banking77 (600 multiple-choice questions, `--epochs 2`), SmolLM2 with LoRA",
    "banking77",
    partial(datasets.banking77_choices, size=600, spare=140, test=400),
    Instruction(SMOLLM, epochs=2, batch=4, local_steps=1, client_batch=3),
    first_rate=3e-3,
    rates=(3e-3,),
)
TWO_TASKS = CHOICES._replace(
    name="two-tasks",
    title="MedQuAD (600 multiple-choice questions, `--epochs 2`), SmolLM2 with LoRA",
    source="medquad",
    read=partial(datasets.medquad_choices, size=600, spare=140, test=400),
)
SUMMARIES = Workload(
    "summaries",
    "MTS-Dialog summaries (489 short dialogues, `--epochs 3`), FLAN-T5 small",
    "mts-dialog",
    partial(datasets.mts_summaries, words=50),
    Summarisation("google/flan-t5-small", epochs=3, batch=8),
    first_rate=1e-3,
)
RETRIEVAL = Workload(
    "retrieval",
    "MedQuAD retrieval, MiniLM",
    "medquad",
    partial(datasets.medquad_passages, size=400, spare=100, test=200),
    Retrieval(MINILM, epochs=3, batch=16),
    first_rate=3e-4,
)
GENRES = Workload(
    "genres",
    "Genres of 3,000 movie titles (multi-label), MiniLM",
    "movietweetings",
    partial(datasets.movie_genres, size=3000),
    MultiLabel(MINILM, epochs=3, batch=16),
    first_rate=1e-3,
)
RATINGS = Workload(
    "ratings",
    "Mean ratings of 2,000 movie titles (regression), MiniLM",
    "movietweetings",
    partial(datasets.movie_ratings, size=2000),
    Regression(MINILM, epochs=3, batch=16),
    first_rate=3e-4,
)
SPEECH = Workload(
    "speech",
    "French telephone prompts, Whisper tiny",
    "telephone-prompts",
    partial(datasets.telephone_prompts, spare=40, test=100),
    Speech("openai/whisper-tiny", epochs=10, batch=4),
    first_rate=1e-4,
)
CLOTHING = Workload(
    "clothing",
    "Clothing (341 photos), ViT",
    "clothing",
    datasets.clothing,
    ImageClassifier("google/vit-base-patch16-224", epochs=8, batch=8),
    first_rate=3e-4,
)
CLOTHING_RESNET = CLOTHING._replace(
    name="clothing-resnet",
    title="Clothing (341 photos), ResNet-18",
    learner=ImageClassifier("microsoft/resnet-18", epochs=8, batch=8),
)
TOPS = CLOTHING._replace(
    name="tops",
    title="Clothing (183 photos of tops), ResNet-18",
    read=partial(datasets.clothing, classes=("t-shirt", "longsleeve", "shirt", "outwear")),
    learner=ImageClassifier("microsoft/resnet-18", epochs=10, batch=8, local_steps=1),
)
HEART = Workload(
    "heart",
    "Heart disease, logistic regression",
    "heart-disease",
    example_tasks.heart_disease,
    example_tasks.Heart("heart", epochs=30, batch=8),
    first_rate=1e-2,
)
MOVIES = Workload(
    "movies",
    "MovieTweetings 100K, bias model",
    "movietweetings",
    example_tasks.movietweetings,
    example_tasks.Movies("movies", epochs=5, batch=512),
    first_rate=3e-3,
)

_SECURE = ("privacy.mode=none", "privacy.aggregation=masked")
_DP = ("privacy.epsilon=8",)
ROWS = {
    row.name: row
    for row in (
        Row("banking77-iid", "IID", BANKING77, IID),
        Row("banking77-dirichlet", "Dirichlet 0.1", BANKING77, DIRICHLET),
        Row("banking77-label", "disjoint labels", BANKING77, BY_GROUP),
        Row("banking77-unequal", "disjoint labels, unequal sizes", BANKING77, UNEQUAL_BY_GROUP),
        Row("banking77-slow", "disjoint labels, one slow member", BANKING77, BY_GROUP, slow=1),
        Row("banking77-fast", "disjoint labels, three slow members", BANKING77, BY_GROUP, slow=3),
        Row("banking77-late", "disjoint labels, three join late", BANKING77, BY_GROUP, (), True),
        Row(
            "banking77-turns",
            "disjoint labels, three join in turn",
            BANKING77,
            BY_GROUP,
            joins_late=True,
            in_turn=True,
        ),
        Row(
            "banking77-small-first",
            "IID, three join a member with 2% of the data",
            BANKING77,
            SMALL_FIRST,
            joins_late=True,
        ),
        Row(
            "banking77-secure", "disjoint labels, secure aggregation", BANKING77, BY_GROUP, _SECURE
        ),
        Row(
            "banking77-secure-slow",
            "disjoint labels, secure aggregation, one slow member",
            BANKING77,
            BY_GROUP,
            _SECURE,
            slow=1,
        ),
        Row(
            "banking77-secure-late",
            "disjoint labels, secure aggregation, one joins late",
            BANKING77,
            BY_GROUP,
            _SECURE,
            joins_late=True,
            early=MEMBERS_MIN,
        ),
        Row("banking77-dp", "IID, Shoal with epsilon 8", BANKING77, IID, _DP),
        Row(
            "banking77-dp-label", "disjoint labels, Shoal with epsilon 8", BANKING77, BY_GROUP, _DP
        ),
        Row(
            "banking77-dp-unequal",
            "disjoint labels, unequal sizes, Shoal with epsilon 8",
            BANKING77,
            UNEQUAL_BY_GROUP,
            _DP,
        ),
        Row(
            "banking77-dp-late",
            "disjoint labels, three join late, Shoal with epsilon 8",
            BANKING77,
            BY_GROUP,
            _DP,
            joins_late=True,
        ),
        Row("banking77-distilbert-full", "disjoint labels", DISTILBERT_FULL, BY_GROUP),
        Row("banking77-distilbert", "disjoint labels", DISTILBERT, BY_GROUP),
        Row("banking77-bert", "disjoint labels", BERT, BY_GROUP),
        Row("pairs", "Dirichlet 0.1", PAIRS, DIRICHLET),
        Row("pairs-late", "Dirichlet 0.1, three join late", PAIRS, DIRICHLET, (), True),
        Row("ncbi-full", "IID", NCBI_FULL, IID),
        Row("ncbi", "IID", NCBI, IID),
        Row("ncbi-late", "IID, three join late", NCBI, IID, (), True),
        Row("mentions", "Dirichlet 0.1", MENTIONS, DIRICHLET),
        Row("topics", "one label per member", TOPICS, BY_GROUP),
        Row("topics-late", "one label per member, three join late", TOPICS, BY_GROUP, (), True),
        Row("trec", "disjoint labels", TREC, BY_GROUP),
        Row("reuters", "disjoint labels", REUTERS, BY_GROUP),
        Row("polarity", "Dirichlet 0.1", POLARITY, DIRICHLET),
        Row("medquad", "by source site", MEDQUAD, BY_GROUP),
        Row("medquad-late", "by source site, three join late", MEDQUAD, BY_GROUP, (), True),
        Row("mts-dialog", "IID", MTS_DIALOG, IID),
        Row("mts-dialog-label", "disjoint answers", MTS_DIALOG, BY_GROUP),
        Row("mts-dialog-late", "IID, three join late", MTS_DIALOG, IID, (), True),
        Row("choices", "disjoint intents", CHOICES, BY_GROUP),
        Row("choices-late", "disjoint intents, three join late", CHOICES, BY_GROUP, (), True),
        Row("two-tasks", "one of two tasks per member", TWO_TASKS, BY_GROUP),
        Row("summaries", "by note section", SUMMARIES, BY_GROUP),
        Row("summaries-late", "by note section, three join late", SUMMARIES, BY_GROUP, (), True),
        Row("retrieval", "by source site", RETRIEVAL, BY_GROUP),
        Row("retrieval-late", "by source site, three join late", RETRIEVAL, BY_GROUP, (), True),
        Row("genres", "by first genre", GENRES, BY_GROUP),
        Row("genres-late", "by first genre, three join late", GENRES, BY_GROUP, (), True),
        Row("ratings", "by first genre", RATINGS, BY_GROUP),
        Row("ratings-late", "by first genre, three join late", RATINGS, BY_GROUP, (), True),
        Row("speech", "by function", SPEECH, BY_GROUP),
        Row("speech-late", "by function, three join late", SPEECH, BY_GROUP, (), True),
        Row("heart", "by hospital", HEART, BY_GROUP),
        Row("movies", "by user", MOVIES, BY_GROUP),
        Row("clothing", "disjoint labels", CLOTHING, BY_GROUP),
        Row("clothing-late", "disjoint labels, three join late", CLOTHING, BY_GROUP, (), True),
        Row("clothing-resnet", "disjoint labels", CLOTHING_RESNET, BY_GROUP),
        Row("tops", "one label per member", TOPS, BY_GROUP),
    )
}
