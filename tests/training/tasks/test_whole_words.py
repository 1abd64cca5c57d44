"""NER models tag whole words, in their metrics and in their predictions."""

import random

import pytest
import torch
import transformers as hf

from shoal.training.data.examples import Example
from shoal.training.models.config import IGNORE_INDEX, WHOLE_WORDS, WORD_RULE
from shoal.training.tasks.model import BuiltinModel
from shoal.training.tasks.token_classification import TokenClassifier
from shoal.training.tasks.whole_words import WordRule, has_whole_words, is_inside_word
from tests.training.tasks import tiny
from tests.training.tasks.test_builtin_tasks import TAG, Member

LABELS = dict(enumerate(["O", "B-DISEASE", "I-DISEASE"]))
TEXT = "has acute leukemia."
EXAMPLE = Example(TEXT, [("DISEASE", 4, 18)], None)
SPECIAL = ["<s>", "<pad>", "</s>", "<unk>", "<mask>"]
# In both vocabularies, "acute" and "leuk" have the ids 6 and 7.
TOKENIZERS = {
    "wordpiece": lambda: hf.DistilBertTokenizer(
        {t: n for n, t in enumerate([*tiny.WORDS[:5], "has", "acute", "leuk", "##emia", "."])}
    ),
    "sentencepiece": lambda: hf.XLMRobertaTokenizer(
        [(each, -1.0) for each in (*SPECIAL, "▁has", "▁acute", "▁leuk", "emia", ".")]
    ),
}


def tagger(place, tokenizer, config):
    """Return a task and a model that misses the last token of the entity in TEXT."""
    processor = TOKENIZERS[tokenizer]()
    processor.model_max_length = 32
    processor.save_pretrained(place)
    module = hf.BertForTokenClassification(
        hf.BertConfig(**tiny.SIZE, **tiny.TOKENS, id2label=LABELS)
    )

    def tag(_, __, inputs, output):
        ids = inputs["input_ids"]
        output.logits = torch.eye(3)[(ids == 6) + 2 * (ids == 7)]

    module.register_forward_hook(tag, with_kwargs=True)
    return TokenClassifier({**module.config.to_dict(), **config}, place), module


@pytest.mark.parametrize("tokenizer", TOKENIZERS)
@pytest.mark.parametrize(
    ("config", "word", "f1"), [({WHOLE_WORDS: True}, "acute leukemia", 1), ({}, "acute leuk", 0)]
)
@torch.no_grad()
def test_the_first_token_decides_except_in_older_meshes(tmp_path, tokenizer, config, word, f1):
    task, module = tagger(tmp_path, tokenizer, config)
    (entity,) = task.predict(module, TEXT)
    assert entity["word"] == TEXT[entity["start"] : entity["end"]].strip() == word
    model = BuiltinModel(task, module, None, has_adapters=False)
    assert model.score([[EXAMPLE, Example("has", [], None)]])["f1/DISEASE"] == f1


def test_a_request_can_choose_the_strategy(tmp_path):
    task, module = tagger(tmp_path, "wordpiece", {WHOLE_WORDS: True})
    assert task.predict(module, TEXT, aggregation_strategy="simple")[0]["word"] == "acute leuk"


@pytest.mark.parametrize("tokenizer", TOKENIZERS)
def test_words_stay_whole_where_a_long_text_is_cut_into_chunks(tmp_path, tokenizer):
    task, module = tagger(tmp_path, tokenizer, {WHOLE_WORDS: True})
    found = task.predict(module, " ".join([TEXT] * 40))
    assert [each["word"] for each in found] == ["acute leukemia"] * 40


@pytest.mark.parametrize(
    ("marked", "expected"),
    [
        *((each, True) for each in ("leuk|emia", "BRCA|1", "दि|ल्ली", "e|\u0301")),
        *((each, False) for each in ("|a", "a|", "a |b", "a|-b", "北京|市", "서울|에서", "ไป|ลาว")),
    ],
)
def test_word_boundaries(marked, expected):
    assert is_inside_word(marked.replace("|", ""), marked.index("|")) == expected


def test_only_a_few_entities_may_end_inside_a_word():
    partial = Example(TEXT, [("DISEASE", 4, 14)], None)
    assert has_whole_words([EXAMPLE] * 99 + [partial])
    assert not has_whole_words([EXAMPLE] * 9 + [partial])


@pytest.mark.parametrize(("config", "expected"), [({}, True), ({WHOLE_WORDS: False}, False)])
def test_the_test_data_decides_only_for_a_model_without_the_setting(config, expected):
    assert TokenClassifier(config, None).for_test_data([EXAMPLE]).config[WHOLE_WORDS] == expected


def test_a_new_mesh_tags_whole_words(tmp_path):
    config = Member(tmp_path, "distilbert", TAG).genesis.model_config
    assert config[WHOLE_WORDS] is True and config[WORD_RULE]["forms"] == []


POST = "@ann_b saw #NewYork , an e-mail ( http://t.co/a-b ) and Zoë in Saint-Denis ."
RAW_POST = "@ann_b saw #NewYork, an e-mail (http://t.co/a-b) and Zoë in Saint-Denis."
UNTRAINED = {
    "wordpiece": hf.DistilBertTokenizer,
    "sentencepiece": hf.XLMRobertaTokenizer,
    "bytes": hf.RobertaTokenizer,
}
POST_TAGS = "B-DISEASE O O O O O O O O O B-DISEASE I-DISEASE I-DISEASE O"


def noisy_tagger(place, kind, rows):
    """Return a task that is configured for `rows`, their examples, and a random model."""
    processor = UNTRAINED[kind]().train_new_from_iterator([POST.replace("ë", "")], 60)
    processor.model_max_length = 128
    processor.save_pretrained(place)
    torch.manual_seed(0)
    sizes = {**tiny.SIZE, "vocab_size": len(processor), "max_position_embeddings": 128}
    sizes |= {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
    module = hf.BertForTokenClassification(hf.BertConfig(**sizes, id2label=LABELS)).eval()
    task = TokenClassifier(config := module.config.to_dict(), place)
    examples = [Example(*task.validated(*row), None) for row in rows]
    config |= task.configure(module, examples, {}, "")[0]
    return TokenClassifier(config, place), examples, module


@pytest.mark.parametrize("kind", UNTRAINED)
def test_each_of_the_datas_words_has_one_label_and_raw_text_has_the_same(tmp_path, kind):
    task, (example, *_), module = noisy_tagger(tmp_path, kind, [(POST, POST_TAGS)] * 10)
    (labels,) = task.encode([example.inputs], [example.target])["labels"].tolist()
    assert [LABELS[each] for each in labels if each != IGNORE_INDEX] == POST_TAGS.split()
    spaced, raw = (
        [(each["word"].replace(" ", ""), each["score"]) for each in task.predict(module, text)]
        for text in (POST, RAW_POST)
    )
    assert spaced and raw == spaced
    assert task.predict(module, POST, aggregation_strategy="simple") == task.predict(module, POST)


@pytest.mark.parametrize("kind", UNTRAINED)
@pytest.mark.parametrize("row", [(POST, POST_TAGS), (RAW_POST, [[12, 19, "DISEASE"]])])
@torch.no_grad()
def test_scores_count_exactly_the_entities_that_are_predicted(tmp_path, kind, row):
    task, _, module = noisy_tagger(tmp_path, kind, [row] * 10)
    draw, parts = random.Random(0), [*POST.split(), *" " * 9, *"\n'北😀\u200b\u0301"]
    texts = ["".join(draw.choices(parts, k=8)) + "a" for _ in range(40)]
    found = [task.predict(module, text) for text in texts]
    spans = [[("DISEASE", each["start"], each["end"]) for each in row] for row in found]
    batch = [Example(*each, None) for each in zip(texts, spans, strict=True)]
    counts = BuiltinModel(task, module, None, has_adapters=False).score([batch]).labels["DISEASE"]
    assert {*counts} == {sum(map(len, found))} != {0}


@pytest.mark.parametrize(
    ("marked", "forms", "is_spaced"),
    [
        ("[@ann] , #fun in [Saint-Denis] .", ["@", "#", "-"], True),
        ("@ [ann] , e-mail [York] - based , [Ann] 's x - ray", [], True),
        ("@ann, #[York] and [BRCA1]-linked www.a.org/b.", ["link", "@"], False),
    ],
)
def test_the_rule_keeps_whole_only_what_the_data_does(marked, forms, is_spaced):
    parts = marked.replace("]", "[").split("[")
    edges = [len("".join(parts[:count])) for count in range(1, len(parts))]
    spans = [("DISEASE", *each) for each in zip(edges[::2], edges[1::2], strict=True)]
    assert WordRule.of([Example("".join(parts), spans, None)] * 10) == (forms, is_spaced)
