"""The datasets that test Shoal's defaults on other domains."""

import io
import zipfile

from benchmarks.federated import nltk_datasets, sources


def inputs(examples):
    return {each.input for each in examples}


def test_a_zip_file_in_a_repository_is_fetched(tmp_path, monkeypatch):
    files, archive, asked = {"test/1": b"text"}, io.BytesIO(), []
    with zipfile.ZipFile(archive, "w") as entries:
        entries.mkdir("toy/test")
        entries.writestr("toy/test/1", b"text")
        entries.writestr("toy/README", b"unused")

    def urlopen(address, **_):
        asked.append(address)
        return io.BytesIO(archive.getvalue())

    source = sources.Source("a/b", "main", "corpora/toy.zip", ("test/*",), sources.digest(files))
    monkeypatch.setitem(sources.SOURCES, "toy", source)
    monkeypatch.setattr("urllib.request.urlopen", urlopen)
    assert (sources.fetch("toy", None, tmp_path) / "test/1").read_bytes() == b"text"
    assert asked == ["https://github.com/a/b/raw/main/corpora/toy.zip"]


def test_no_test_question_is_trained_on(tmp_path):
    questions = [f"NUM:count How many caf\xe9s has town {n} ?\n" for n in range(30)]
    (tmp_path / "train.txt").write_text("".join(2 * questions), "latin-1")
    (tmp_path / "test.txt").write_text(questions[0] + "LOC:city Where ?\n", "latin-1")
    data = nltk_datasets.trec(tmp_path, test=9)
    assert [*map(len, data)] == [18, 2, 0, 10]
    assert not inputs(data.owned) & inputs(data.test)
    assert data.test[0][:2] == ("How many caf\xe9s has town 0 ?", "NUM:count")


def test_articles_have_one_topic_and_keep_the_published_split(tmp_path):
    topics = {
        "training/1": "grain",
        "training/2": "grain wheat",
        "test/3": "grain",
        "test/4": "tin",
    }
    for name in topics:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f"{name}\n  " + "word " * 99)
    (tmp_path / "cats.txt").write_text("".join(f"{n} {each}\n" for n, each in topics.items()))
    data = nltk_datasets.reuters(tmp_path, size=5, spare=5)
    rest = " word" * (nltk_datasets.REUTERS_WORDS - 1)
    assert (inputs(data.owned), inputs(data.test)) == ({f"training/1{rest}"}, {f"test/3{rest}"})


def test_reviews_are_divided_without_overlap(tmp_path):
    for kind in ("neg", "pos"):
        (tmp_path / f"rt-polarity.{kind}").write_text("".join(f"{kind} {n} \n" for n in range(20)))
    data = nltk_datasets.sentence_polarity(tmp_path, size=20, spare=5, test=15)
    examples = [each for part in data for each in part]
    assert len(inputs(examples)) == len(examples) == 40
    assert all(each.target.startswith(each.input[:3]) for each in examples)
