"""Train on MovieTweetings in a mesh of four services and on the pooled ratings, and compare."""

import itertools
import multiprocessing
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

import shoal
from examples.movies.model import Factorisation, Ratings, epochs, rounds

SERVICES, EPOCHS = 4, 30
RATES, PENALTIES = (0.005, 0.015, 0.045), (0.05, 0.2)


class Data(NamedTuple):
    """Ratings, and the size of the catalogue, which all services share."""

    train: Ratings
    validation: Ratings
    test: Ratings
    movies: int


# Returns, for each epoch, the sums of squared errors on the validation and the test ratings.
Method = Callable[[Data, float, float], torch.Tensor]


def read(path: Path) -> Data:
    """Split the lines `user::movie::rating::time` at random, 80:10:10."""
    rows = torch.tensor([[*map(int, line.split("::")[:3])] for line in path.read_text().split()])
    users, movies = (torch.unique(rows[:, column], return_inverse=True)[1] for column in (0, 1))
    ratings = Ratings(users, movies, rows[:, 2].float())
    tenth = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0)) % 10
    train, validation, test = map(ratings.select, (tenth > 1, tenth == 1, tenth == 0))
    return Data(train, validation, test, int(movies.max()) + 1)


def of_service(data: Data, index: int) -> Data:
    """Return the ratings of every fourth user, with the users numbered from 0."""
    own = (each.select(each.users % SERVICES == index) for each in data[:3])
    train, validation, test = (each._replace(users=each.users // SERVICES) for each in own)
    return Data(train, validation, test, data.movies)


def new_model(data: Data) -> Factorisation:
    torch.manual_seed(0)
    return Factorisation(max(int(each.users.max()) for each in data[:3]) + 1, data.movies)


def errors(model: Factorisation, data: Data, training: Iterable[float]) -> torch.Tensor:
    held_out = data.validation, data.test
    return torch.tensor([[model(each)[0].item() for each in held_out] for _ in training])


def pooled(data: Data, rate: float, penalty: float) -> torch.Tensor:
    model = new_model(data)
    return errors(model, data, itertools.islice(epochs(model, data.train, rate, penalty), EPOCHS))


def alone(data: Data, rate: float, penalty: float) -> torch.Tensor:
    return torch.stack([pooled(of_service(data, n), rate, penalty) for n in range(SERVICES)]).sum(0)


def member(node: Path, data: Data, rate: float, penalty: float) -> list[list[float]]:
    model = new_model(data)
    return errors(model, data, rounds(node, model, data.train, rate, penalty)).tolist()


def mesh(data: Data, rate: float, penalty: float) -> torch.Tensor:
    with tempfile.TemporaryDirectory() as directory:
        nodes = shoal.create_mesh(
            Path(directory, "mesh"),
            new_model(data),
            nodes=SERVICES,
            host="127.0.0.1",
            local=["users"],
            strategy="fedavg",
            local_steps=1,
            rounds=EPOCHS,
        )
        run, quiet = [sys.executable, "-m", "shoal.node", "run"], subprocess.DEVNULL
        daemons = [subprocess.Popen([*run, node], stdout=quiet, stderr=quiet) for node in nodes]
        members = [(node, of_service(data, n), rate, penalty) for n, node in enumerate(nodes)]
        try:
            with multiprocessing.Pool(SERVICES) as pool:
                return torch.tensor(pool.starmap(member, members, chunksize=1)).sum(0)
        finally:
            for daemon in daemons:
                daemon.terminate()
            for daemon in daemons:
                daemon.wait()


def tuned(method: Method, data: Data) -> str:
    """Choose the settings and the epoch on the validation ratings, and describe the result."""
    counts = torch.tensor([len(data.validation.values), len(data.test.values)])
    results = [
        (validation, test, rate, penalty, epoch)
        for rate, penalty in itertools.product(RATES, PENALTIES)
        for epoch, (validation, test) in enumerate(
            (method(data, rate, penalty) / counts).sqrt().tolist(), start=1
        )
    ]
    validation, test, rate, penalty, epoch = min(results, key=lambda each: each[0])
    return f"test RMSE {test:.3f} (validation {validation:.3f}), {rate=}, {penalty=}, {epoch=}"


def main(arguments: Sequence[str]) -> None:
    torch.set_num_threads(1)
    (path,) = arguments
    data = read(Path(path))
    rmse = (data.test.values - data.train.values.mean()).square().mean().sqrt()
    print(f"mean rating: test RMSE {rmse:.3f}")
    for method in (alone, pooled, mesh):
        print(f"{method.__name__}: {tuned(method, data)}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
