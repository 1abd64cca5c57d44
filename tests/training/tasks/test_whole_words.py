"""NER models tag whole words, in their metrics and in their predictions."""

import pytest
import torch
import transformers as hf

from shoal.training.data.examples import Example
from shoal.training.models.config import WHOLE_WORDS
from shoal.training.tasks.model import BuiltinModel
from shoal.training.tasks.token_classification import TokenClassifier
from shoal.training.tasks.whole_words import has_whole_words, is_inside_word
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
        *((each, False) for each in ("|a", "a|", "a |b", "a|-b", "北京|市", "서울|에서")),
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
    assert Member(tmp_path, "distilbert", TAG).genesis.model_config[WHOLE_WORDS] is True
