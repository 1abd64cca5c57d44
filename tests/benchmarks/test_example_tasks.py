"""The tasks of examples/heart and examples/movies read their documented files."""

import json
from pathlib import Path

from torch.utils.data import default_collate

from examples.heart.task import Heart
from examples.movies import task as movies


def test_the_heart_example_skips_incomplete_records(tmp_path):
    lines = [f"{30 + n},1,4,120,200,0,0,150,0,1.5,?,?,?,{n % 3}" for n in range(20)]
    (path := tmp_path / "a.csv").write_text("\n".join([*lines, "50,1,4,?,200,0,0,150,0,0,1,0,3,0"]))
    task = Heart({})
    train, held_out = task.read(str(path))
    assert (len(train), len(held_out)) == (18, 2)
    assert task.loss(task.build(), default_collate(train)) > 0


def test_a_movie_history_has_only_ratings_of_other_movies(tmp_path):
    ratings = [(user, n, (user + n) % 11) for user in range(5) for n in range(10)]
    for (_, movie, _), (_, history) in zip(ratings, movies.queries(ratings, ratings), strict=True):
        assert history and all(seen != movie for seen, _ in history)
    (path := tmp_path / "a.csv").write_text("".join("{},{},{}\n".format(*n) for n in ratings))
    task = movies.Movies(json.loads(Path(movies.__file__).with_name("config.json").read_text()))
    assert task.loss(task.build(), default_collate(task.read(str(path))[0])) > 0
