"""Datasets as they are published are read as they are meant, or refused with the cause."""

import csv
import json
from pathlib import Path

import datasets
import openpyxl
import pytest
from PIL import Image

from shoal.recipe.recipe import Recipe
from shoal.training.data.documents import FileDocuments
from shoal.training.errors import TrainingError
from shoal.training.models.config import BUILTIN_TASK
from shoal.training.tasks.dataset import describe, merge_spellings, read_examples
from shoal.training.tasks.detection import detect_task, require_unlabelled
from shoal.training.tasks.registry import task_of

MASKED = {"model_type": "bert", "architectures": ["BertForMaskedLM"]}
ENCODER = {"model_type": "bert", "architectures": ["BertModel"]}
CLASSES, TAGS = "text-classification", "token-classification"
TRANSLATION, IMAGES = "text2text-generation", "image-classification"
ROWS = [(f"parcel {n} is late, again", ("review", "refund")[n % 2]) for n in range(30)]
TAGGED = ("Ann Berg came", [("WHO", 0, 8)])


def task(name, labels=()):
    config = {BUILTIN_TASK: name, "id2label": dict(enumerate(labels))}
    return task_of(config, Path(), Recipe(fine_tunes=True))


def read(name, source, **options):
    return read_examples(task(name, **options), str(source))


def pairs(examples):
    return [each[:2] for each in examples]


def remarks(data):
    return str(data.report.left_out) + str(data.report.notes)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content, encoding="utf-8")
    return path


def lines(form, rows=ROWS):
    return "".join(form.format(*row) + "\n" for row in rows)


def json_lines(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def table(path, rows):
    return write(path, "text,label\n" + lines('"{}",{}', rows))


@pytest.mark.parametrize("model", [MASKED, ENCODER])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", "text,target\n" + lines('"{}",{}')),
        ("a.csv", "id;Target;place;text\n" + lines("1;{1};here;{0}")),
        ("a.csv", "mood,tweet\n" + lines('{1},"{0}"')),
        ("a.csv", "sentence,y\n" + lines('"{}",{}')),
        ("a.csv", lines('"{}",{}')),
        ("a.csv", lines('{1},"{0}"')),
        ("a.csv", lines("{1};{0};")),
        ("a.csv", "text,review\n" + lines('"{}",{}')),
        ("a.csv", ",Group,Group\nid,tweet,target\n" + lines('1,"{}",{}')),
        ("a.txt", lines("{0};{1}")),
        ("a.tsv", "".join(f"{n}\t{a}\t{b}\n" for n, (a, b) in enumerate(ROWS))),
        ("a.json", json.dumps(dict(zip(("text", "label"), zip(*ROWS, strict=True), strict=True)))),
        ("a.tsv", lines("{1}\t{0}")),
        ("a.txt", lines("{1}\t{0}")),
        ("Collection", lines("{1}\t{0}")),
        ("a.dat", lines("{0}::{1}")),
        ("a.txt", lines("__label__{1} {0}")),
        ("a.json", json.dumps(ROWS)),
        ("a.jsonl", json_lines(ROWS)),
        ("a.json", json.dumps({"version": 1, "data": [{"text": a, "label": b} for a, b in ROWS]})),
        ("a.jsonl", json_lines({"id": 1, "text": a, "label": [b]} for a, b in ROWS)),
        ("a.jsonl", json_lines({"id": 1, "data": a, "label": [b]} for a, b in ROWS)),
        ("a.jsonl", json_lines({"text": a, "accept": [b], "answer": "accept"} for a, b in ROWS)),
    ],
    ids=range(23),
)
def test_labelled_texts_train_a_classifier(tmp_path, model, name, content):
    write(tmp_path / name, content)
    write(tmp_path / "README.txt", "label\tmeaning\nreview\tan opinion\nrefund\tmoney\n")
    for source in (tmp_path / name, tmp_path):
        assert detect_task(model, str(source)) == CLASSES
        assert pairs(read(CLASSES, source).examples) == ROWS


def test_a_large_headerless_table_may_be_sorted_and_have_stray_quotes(tmp_path):
    rows = [(f'"note {n} was sent', "ab"[n > 5100]) for n in range(5200)]
    path = write(tmp_path / "a.tsv", lines("{1}\t{0}", rows))
    assert detect_task(MASKED, str(path)) == CLASSES
    assert pairs(read(CLASSES, path).examples) == rows


def test_dropped_columns_rows_and_files_are_reported(tmp_path):
    write(tmp_path / "a.csv", "Export;;;\nid;text;label;agent\n" + lines("1;{};{};Kim"))
    write(tmp_path / "b.sav", "x")
    said = remarks(read(CLASSES, tmp_path))
    assert 'unused columns: "agent"' in said and "row 1 is above" in said and "b.sav" in said


@pytest.mark.parametrize(
    ("model", "content", "column"),
    [
        ({}, "text,label\n" + lines('"{}",{}'), "label"),
        ({}, "text,target\n" + lines('"{}",{}'), "target"),
        ({}, lines('{1},"{0}"'), "column 1"),
        ({}, "text,score\n" + lines('"{}",0.5'), "score"),
        ({}, "id,text,Star rating\n" + lines('1,"{}",4'), "Star rating"),
        (MASKED, "text,desk,team\n" + lines('"{0}",{1},{1}'), "desk"),
    ],
    ids=range(6),
)
def test_labels_are_ignored_only_on_request(tmp_path, model, content, column):
    path = write(tmp_path / "a.csv", content)
    with pytest.raises(TrainingError, match=f'labels in the column "{column}".*[?]text='):
        require_unlabelled(model, str(path))
    require_unlabelled(model, f"{path}?text=text")


def test_a_misspelled_label_column_does_not_start_a_language_model(tmp_path):
    source = f"{table(tmp_path / 'a.csv', ROWS)}?text=text&label=lable"
    with pytest.raises(TrainingError, match='no column "lable"'):
        read(detect_task(MASKED, source), source)


@pytest.mark.parametrize(
    ("header", "row"), [("", "{0}::film {0} of May::{1}"), ("text,kinds\n", "film {0},{1}")]
)
def test_lists_in_an_unnamed_column_are_no_classes(tmp_path, header, row):
    kinds = enumerate(["Crime|Drama", "Drama", "Crime|War", "War"] * 9)
    source = write(tmp_path / "a.dat", header + lines(row, kinds))
    data = read(detect_task(MASKED, str(source)), source)
    assert data.labels == {"Crime": 18, "Drama": 18, "War": 18}


def test_questions_and_answers_in_xml_train_an_embedding_model(tmp_path):
    pair = "<Pair><Question>Is it far away?</Question><Answer>Ten minutes.</Answer></Pair>"
    write(tmp_path / "a.xml", f"<Pairs>{pair * 2}</Pairs>")
    assert detect_task(ENCODER, str(tmp_path)) == "feature-extraction"


def test_a_corpus_may_have_metadata(tmp_path):
    require_unlabelled({}, str(write(tmp_path / "a.csv", "text,site\n" + lines('"{}",{}'))))
    require_unlabelled({}, str(write(tmp_path / "b.csv", "text,url,score\n" + lines('"{}",{},3'))))


def texts(folder, *names):
    for name in names:
        for number in range(3):
            write(folder / name / f"{number}.txt", f"{name} {number}")
    return folder


@pytest.mark.parametrize("model", [MASKED, ENCODER])
def test_folders_of_texts_are_labels(tmp_path, model):
    texts(tmp_path, "train/pos", "train/neg", "train/unsup", "test/pos", "test/neg")
    for name in ("README", "train/urls.txt", "words.vocab"):
        write(tmp_path / name, "about the data")
    write(tmp_path / "classes.csv", "class,count\npos,3\nneg,3\n")
    assert detect_task(model, str(tmp_path)) == CLASSES
    data = read(CLASSES, tmp_path)
    assert data.labels == {"pos": 3, "neg": 3} and data.examples[0][:2] == ("train/neg 0", "neg")
    for remark in ("?format=txt", "unsup': 'its texts have no label", "it is the test split"):
        assert remark in remarks(data)
    tested = read_examples(task(CLASSES), str(tmp_path), for_test=True)
    assert [each.inputs[:5] for each in tested.examples] == 6 * ["test/"]
    assert detect_task(model, f"{tmp_path}?format=txt") is None


def test_folders_of_texts_may_have_a_validation_split(tmp_path):
    data = read(CLASSES, texts(tmp_path, "train/a", "train/b", "dev/a", "test"))
    assert [each.inputs for each in data.held_out] == ["dev/a 0", "dev/a 1", "dev/a 2"]


@pytest.mark.parametrize("names", [["notes"], ["train", "valid"], ["mail", "books/old"]])
def test_other_folders_of_texts_are_plain_text(tmp_path, names):
    assert detect_task(MASKED, str(texts(tmp_path, *names))) is None


def test_a_member_may_have_one_folder_and_a_table_comes_first(tmp_path):
    assert read(CLASSES, texts(tmp_path, "pos")).labels == {"pos": 3}
    write(tmp_path / "a.csv", "mood,tweet\n" + lines('{1},"{0}"'))
    assert pairs(read(CLASSES, texts(tmp_path, "neg")).examples) == ROWS


def test_conllu_has_parts_of_speech(tmp_path):
    words = [
        ("1-2", "Annberg", "_"),
        (1, "Ann", "PROPN"),
        (2, "Berg", "PROPN"),
        (3, "came", "VERB"),
    ]
    sentence = "# text = Annberg came\n" + lines("{}\t{}\t_\t{}\t_\t_\t0\tdep\t_\t_", words)
    for name in ("train", "test"):
        path = write(tmp_path / f"xx-ud-{name}.conllu", 3 * f"{sentence}\n")
    spans = [("PROPN", 0, 3), ("PROPN", 4, 8), ("VERB", 9, 13)]
    for source in (path, tmp_path):
        assert detect_task(MASKED, str(source)) == TAGS
        assert pairs(read(TAGS, source).examples) == 3 * [(TAGGED[0], spans)]
    with pytest.raises(TrainingError, match=r"words with tags.*[?]format=txt"):
        list(FileDocuments.of(str(path)))
    assert [*FileDocuments.of(f"{path}?format=txt")] == [path.read_text()]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (30 * "63.0,2,?,1\n", "numbers and no text"),
        ("age,weight,label\n" + lines("63,70.5,{1}"), "numbers and no text"),
        ("x,z,w\n" + lines('"{0}","{0}","{0}"'), "cannot tell which of the columns"),
        ("word,tag\n" + 9 * "Ann,B-WHO\ncame,O\n", "one word and its tag in each row"),
    ],
    ids=range(4),
)
def test_an_encoder_names_what_its_data_lacks(tmp_path, content, cause):
    path = write(tmp_path / "a.csv", content)
    with pytest.raises(TrainingError, match=cause):
        read(detect_task(ENCODER, str(path)), path)


SPAN = {"start": 0, "end": 8, "label": "WHO"}
OFFSETS = {"id": 3, "start_offset": 0, "end_offset": 8, "label": "WHO"}
TOKENS = [{"text": word} for word in TAGGED[0].split()]


@pytest.mark.parametrize(
    ("name", "header", "row"),
    [
        ("a.tsv", "", "Ann\tB-WHO\nBerg\tI-WHO\ncame\tO\n\n"),
        ("a.tsv", "word\ttag\n", "Ann\tB-WHO\nBerg\tI-WHO\ncame\tO\n\n"),
        ("a.tsv", "", "# source: a letter\n1\tAnn\tB-WHO\n2\tBerg\tI-WHO\n3\tcame\tO\n\n"),
        ("a.txt", "-DOCSTART- -X- O\n\n", "Ann NNP B-WHO\nBerg NNP I-WHO\ncame VBD O\n\n"),
        ("a.csv", "tokens,ner_tags\n", "['Ann' 'Berg' 'came'],['B-WHO' 'I-WHO' 'O']\n"),
        ("a.csv", "tokens,tags\n", "\"['Ann' \"\"Berg\"\"\n 'came']\",['B-WHO'  'I-WHO' 'O']\n"),
        ("a.csv?names=O,B-WHO,I-WHO", "tokens,tags\n", "['Ann' 'Berg' 'came'],[1 2 0]\n"),
        ("a.jsonl?names=O,B-WHO,I-WHO", "", {"tokens": TAGGED[0].split(), "ner_tags": [1, 2, 0]}),
        ("a.txt?names=O,B-WHO,I-WHO", "", "Ann 1\nBerg 2\ncame 0\n\n"),
        ("a.jsonl", "", {"text": TAGGED[0], "entities": [OFFSETS], "relations": []}),
        ("a.jsonl", "", {"text": TAGGED[0], "tokens": TOKENS, "spans": [SPAN], "answer": "accept"}),
        ("a.jsonl", "", [TAGGED[0], {"entities": [[0, 8, "WHO"]]}]),
    ],
    ids=range(12),
)
def test_tagged_sentences_train_a_token_classifier(tmp_path, name, header, row):
    content = row if isinstance(row, str) else json_lines([row])
    write(tmp_path / name.partition("?")[0], header + 3 * content)
    assert detect_task(ENCODER, str(tmp_path / name)) == TAGS
    assert pairs(read(TAGS, tmp_path / name).examples) == 3 * [TAGGED]


@pytest.mark.parametrize("tags", ["[1 2 0]", '"[1, 2, 0]"', "1 2 0"])
def test_numbered_tags_need_names(tmp_path, tags):
    path = write(tmp_path / "a.csv", "tokens,tags\n" + 3 * f"Ann Berg came,{tags}\n")
    assert detect_task(MASKED, str(path)) == TAGS
    with pytest.raises(TrainingError, match=r"the tags are numbers.*[?]names="):
        read(TAGS, path)


def test_rejected_annotations_are_not_trained_on(tmp_path):
    rows = [{"text": TAGGED[0], "spans": [SPAN], "answer": each} for each in ("accept", "reject")]
    rows.append({"text": "Nobody came", "_input_hash": 1, "answer": "accept"})
    data = read(TAGS, write(tmp_path / "a.jsonl", json_lines(rows)))
    assert pairs(data.examples) == [TAGGED, ("Nobody came", [])] and "accept" in remarks(data)


@pytest.mark.parametrize(
    ("source", "target", "given"),
    [
        ("train.en", "train.de", ""),
        ("news.fr-en.fr", "news.fr-en.en", ""),
        ("a.src", "a.tgt", ""),
        ("a.en.txt", "a.de.txt", ""),
        ("train.de", "train.en", "train.de"),
        ("train.de", "train.en", "?text=de&label=en"),
    ],
)
def test_parallel_files(tmp_path, source, target, given):
    write(tmp_path / source, lines("{0}"))
    write(tmp_path / target, lines("{1}"))
    assert pairs(read(TRANSLATION, f"{tmp_path}/{given}").examples) == ROWS
    write(tmp_path / target, lines("{1}", ROWS[:7]))
    with pytest.raises(TrainingError, match=f"{target} ends after line 7"):
        read(TRANSLATION, f"{tmp_path}/{given}")


PARTS = (ROWS[:20], ROWS[20:24], ROWS[24:])


def as_files(*names):
    def save(folder):
        for name, rows in zip(names, PARTS, strict=True):
            table(folder / name, rows)
        return folder

    return save


def as_json(folder):
    lists = dict(zip(("train", "val", "test"), PARTS, strict=True))
    return write(folder / "a.json", json.dumps(lists))


def as_column(folder):
    parts = zip(("train", "dev", "test"), PARTS, strict=True)
    rows = "".join(lines('"{}",{},' + name, rows) for name, rows in parts)
    return write(folder / "a.csv", f"text,label,Split\n{rows}")


def as_sheets(folder):
    book = openpyxl.Workbook()
    for name, rows in zip(("Training", "Dev", "Test set"), PARTS, strict=True):
        sheet = book.create_sheet(name)
        for row in [("text", "label"), *rows]:
            sheet.append(row)
    book.save(folder / "a.xlsx")
    return folder


def as_saved(folder):
    parts = (datasets.Dataset.from_list([{"text": a, "label": b} for a, b in n]) for n in PARTS)
    names = ("train", "validation", "test")
    datasets.DatasetDict(zip(names, parts, strict=True)).save_to_disk(folder)
    return folder


@pytest.mark.parametrize(
    "save",
    [
        as_files("train.csv", "dev.csv", "test.csv"),
        as_files("QA-TrainingSet.csv", "QA-ValidationSet.csv", "QA-TestSet-1-final.csv"),
        as_files("v1/train/rows.csv", "v1/valid/rows.csv", "v1/test/rows.csv"),
        as_files("mails.csv", "validation.csv", "test.csv"),
        as_json,
        as_column,
        as_sheets,
        as_saved,
    ],
)
def test_published_splits_are_respected(tmp_path, save):
    source = save(tmp_path)
    data = read(CLASSES, source)
    assert (pairs(data.train), pairs(data.held_out)) == PARTS[:2]
    assert "it is the test split" in remarks(data) and "validation split" in remarks(data)
    assert pairs(read_examples(task(CLASSES), str(source), for_test=True).examples) == PARTS[2]
    assert sorted(pairs(read(CLASSES, f"{source}?split=none").examples)) == sorted(ROWS)


def images(folder, *names):
    for name in names:
        (folder / name).mkdir(parents=True, exist_ok=True)
        for number in range(2):
            Image.new("L", (4, 4)).save(folder / name / f"{number}.png")
    return folder


@pytest.mark.parametrize(
    ("folders", "labels"),
    [
        (["train/cat", "train/dog", "test"], {"cat": 2, "dog": 2}),
        (["train/cat", "train/dog", "test1/unknown"], {"cat": 2, "dog": 2}),
        (["cat", "dog", "test"], {"cat": 2, "dog": 2}),
        (["Training/cat", "Training/dog", "Validation"], {"cat": 2, "dog": 2}),
        (["train/car", "train/train", "val/train"], {"car": 2, "train": 4}),
        (["car", "train", "test tube"], {"car": 2, "train": 2, "test tube": 2}),
        (["valid", "invalid"], {"valid": 2, "invalid": 2}),
    ],
)
def test_the_folder_of_a_split_is_no_label(tmp_path, folders, labels):
    assert read(IMAGES, images(tmp_path, *folders)).labels == labels


def test_one_table_may_list_the_images_of_all_splits(tmp_path):
    images(tmp_path, "train", "val", "test")
    rows = [(name, number) for name in ("train", "val", "test") for number in range(2)]
    write(tmp_path / "metadata.csv", "file_name,label\n" + lines("{0}/{1}.png,{1}", rows))
    data = read(IMAGES, tmp_path)
    folders = [[each.inputs.parent.name for each in n] for n in (data.train, data.held_out)]
    assert folders == [["train"] * 2, ["val"] * 2]


def test_splits_without_a_training_split_are_refused(tmp_path):
    with pytest.raises(TrainingError, match="no training split; pass one of them"):
        read(IMAGES, images(tmp_path, "validation/cat", "test/cat"))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("classes.csv", "class,count\ncat,2\ndog,2\n"),
        ("labels.json", '{"0": "cat", "1": "dog"}'),
        ("credits.tsv", "file\tlabel\nold.png\tcat\n"),
    ],
)
def test_a_stray_table_does_not_hide_images(tmp_path, name, content):
    write(images(tmp_path, "cat", "dog") / name, content)
    data = read(IMAGES, tmp_path)
    assert data.labels == {"cat": 2, "dog": 2} and name in remarks(data)


@pytest.mark.parametrize(
    ("known", "spelled", "is_same"),
    [
        ("card_arrival", "Card arrival", True),
        ("top-up", "TOP_UP", True),
        ("caf\u00e9", "cafe\u0301", True),
        ("1", "1.0", True),
        ("grade A", "grade A-", False),
        ("C++", "C#", False),
        ("1", "-1", False),
    ],
)
def test_spellings_of_a_label(tmp_path, known, spelled, is_same):
    first = table(tmp_path / "a.csv", [("a", known), ("b", known), ("c", known), ("d", "other")])
    second = table(tmp_path / "b.csv", [("a", spelled), ("b", "other"), ("c", "other")])
    members = [read(CLASSES, first), read(CLASSES, second)]
    merge_spellings(task(CLASSES), members)
    assert members[1].examples[0].target == (known if is_same else spelled)
    joined = read(CLASSES, second, labels=[known, "other"])
    assert (joined.labels[known], joined.unusable) == (is_same, not is_same)
    assert ("is read as" if is_same else "1 of 3 examples cannot be used") in str(
        describe([joined])
    )


def test_spellings_of_an_entity(tmp_path):
    path = write(tmp_path / "a.conll", 2 * "Ann B-Who\nBerg I-Who\ncame O\n\n")
    assert pairs(read(TAGS, path, labels=["O", "B-WHO", "I-WHO"]).examples) == 2 * [TAGGED]


@pytest.mark.parametrize(
    ("name", "header", "row"),
    [
        (CLASSES, ("text", "label"), ("Grüße, Nr. {}", "post")),
        (TAGS, ("tokens", "tags"), ("Jürgen kam {}", "B-WHO O O")),
        (TRANSLATION, ("source", "target"), ("Grüße, Nr. {}", "Regards")),
        ("feature-extraction", ("anchor", "positive"), ("Grüße, Nr. {}", "Regards")),
    ],
)
@pytest.mark.parametrize(
    ("separator", "encoding", "case", "above"),
    [(";", "utf-8-sig", str.upper, [["Our list"], []]), ("\t", "utf-16", str.title, [["", ""]])],
)
def test_spreadsheet_variants(tmp_path, name, header, row, separator, encoding, case, above):
    rows = [(row[0].format(number), row[1]) for number in range(9)]
    with (tmp_path / "a.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([header, *rows])
    with (tmp_path / "b.csv").open("w", encoding=encoding, newline="") as file:
        variant = [*above, map(case, header), *rows[:4], ["", ""], [], *rows[4:]]
        csv.writer(file, delimiter=separator).writerows(variant)
    clean, saved = (pairs(read(name, tmp_path / each).examples) for each in ("a.csv", "b.csv"))
    assert saved == clean and len(clean) == len(rows)


def test_conll_without_empty_lines_is_refused_with_the_cause(tmp_path):
    write(path := tmp_path / "train.conll", "Ann B-WHO\ncame O\n" * 600)
    with pytest.raises(TrainingError, match="CoNLL needs an empty line after each sentence"):
        read(TAGS, path)
