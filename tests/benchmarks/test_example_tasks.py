"""examples/heart and examples/movies read their documented files."""

from torch.utils.data import default_collate

from examples.heart.task import Heart
from examples.movies import compare as movies


def test_the_heart_example_skips_incomplete_records(tmp_path):
    lines = [f"{30 + n},1,4,120,200,0,0,150,0,1.5,?,?,?,{n % 3}" for n in range(20)]
    (path := tmp_path / "a.csv").write_text("\n".join([*lines, "50,1,4,?,200,0,0,150,0,0,1,0,3,0"]))
    task = Heart({})
    train, held_out = task.read(str(path))
    assert (len(train), len(held_out)) == (18, 2)
    assert task.loss(task.build(), default_collate(train)) > 0


def test_the_services_divide_the_movie_ratings_by_user_and_learn(tmp_path):
    lines = (f"{user}::0{7 * n}::{user % 5 + n % 5}::0\n" for user in range(12) for n in range(50))
    (path := tmp_path / "ratings.dat").write_text("".join(lines))
    data = movies.read(path)
    services = [movies.of_service(data, index) for index in range(movies.SERVICES)]
    assert sum(len(each.train.values) for each in services) == len(data.train.values) == 480
    assert {movies.new_model(each).users.shape[0] for each in services} == {3}
    errors = movies.pooled(data, 0.015, 0.2)
    assert (errors[-1] < errors[0] / 10).all()
