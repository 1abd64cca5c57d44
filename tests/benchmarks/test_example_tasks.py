"""examples/movies reads its documented file."""

from examples.movies import compare as movies


def test_the_services_divide_the_movie_ratings_by_user_and_learn(tmp_path):
    lines = (f"{user}::0{7 * n}::{user % 5 + n % 5}::0\n" for user in range(12) for n in range(50))
    (path := tmp_path / "ratings.dat").write_text("".join(lines))
    data = movies.read(path)
    services = [movies.of_service(data, index) for index in range(movies.SERVICES)]
    assert sum(len(each.train.values) for each in services) == len(data.train.values) == 480
    assert {movies.new_model(each).users.shape[0] for each in services} == {3}
    errors = movies.pooled(data, 0.015, 0.2)
    assert (errors[-1] < errors[0] / 10).all()
