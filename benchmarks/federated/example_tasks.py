"""The rows that train a `shoal.Task` from examples/: heart disease and movie ratings."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from safetensors.torch import load_file
from torch.nn.functional import binary_cross_entropy_with_logits

from benchmarks.federated.datasets import Data, Example, dat_rows, divided, shuffled
from benchmarks.federated.learner import Learner, Tensors
from examples.heart import task as heart
from examples.movies import task as movies
from shoal import Task

EXAMPLES = Path(__file__).parents[2] / "examples"


def heart_disease(folder: Path) -> Data:
    """The complete records of four hospitals. A third of each is test data, as in FLamby."""
    owned, test = list[Example](), list[Example]()
    for path in sorted(folder.glob("*.data")):
        patients = [Example(each, None, path.stem) for each in shuffled([*heart.records(path)])]
        test += patients[: len(patients) // 3]
        owned += patients[len(patients) // 3 :]
    return divided(owned, [], test)


def movietweetings(folder: Path) -> Data:
    """Ratings, grouped by user. A fifth is test data; a history has training ratings only."""
    catalogue, table = (dat_rows(folder / name) for name in ("movies.dat", "ratings.dat"))
    numbers = {movie: number for number, (movie, *_) in enumerate(catalogue)}
    ratings = [
        Example(numbers[movie], int(rating), user) for user, movie, rating, _ in shuffled(table)
    ]
    test, owned = ratings[: len(ratings) // 5], ratings[len(ratings) // 5 :]
    # A user who has test ratings only belongs to no member.
    users = {example.group for example in owned}
    data = divided(owned, [], [example for example in test if example.group in users])

    def with_history(examples: list[Example]) -> list[Example]:
        asked, known = (
            [(int(user), movie, rating) for movie, rating, user in part]
            for part in (examples, data.train)
        )
        pairs = zip(examples, movies.queries(asked, known), strict=True)
        return [example._replace(input=query) for example, query in pairs]

    return Data(*map(with_history, data))


class ExampleTask(Learner):
    """A task whose model and loss are those of the example in the folder `model`."""

    task_class: ClassVar[type[Task]]
    suffix, scoring_batch = ".csv", 1024

    def build(self) -> Any:
        config = EXAMPLES / self.model / "config.json"
        return self.task_class(json.loads(config.read_text()) if config.exists() else {}).build()

    def loss(self, model: Any, batch: Tensors) -> torch.Tensor:
        return self.task_class({}).loss(model, batch)

    def init_options(self) -> list[str]:
        folder, task = EXAMPLES / self.model, self.task_class
        config = [f"--model={path}" for path in folder.glob("config.json")]
        return [
            f"--task={task.__module__}:{task.__name__}",
            f"--preset={folder}/preset.toml",
            *config,
        ]

    def score_checkpoint(self, checkpoint: Path, examples: Sequence[Example]) -> np.ndarray:
        model = self.build()
        model.load_state_dict(load_file(checkpoint / "model.safetensors"))
        return self.score(model, self.encode(examples))


class Heart(ExampleTask):
    """See examples/heart."""

    task_class = heart.Heart

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        return [heart.encode(example.input) for example in examples]

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        logits, labels = model(batch["features"])[:, 0], batch["label"]
        losses = binary_cross_entropy_with_logits(logits, labels, reduction="none")
        return torch.stack([(logits > 0) == labels, torch.ones(len(labels)), losses], dim=1)

    def write(self, examples: Sequence[Example], path: Path) -> None:
        path.write_text("".join(",".join(example.input) + "\n" for example in examples))


class Movies(ExampleTask):
    """See examples/movies."""

    task_class, metric = movies.Movies, "RMSE"

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        return [movies.encode(example.input, example.target) for example in examples]

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        errors = (model(batch) - batch["rating"]).square()
        return torch.stack([errors, torch.ones(len(errors)), errors], dim=1)

    def write(self, examples: Sequence[Example], path: Path) -> None:
        lines = (f"{user},{query[0]},{rating}\n" for query, rating, user in examples)
        path.write_text("".join(lines))
