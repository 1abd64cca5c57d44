"""What stands around a document: as the model's own files say, the same for every member."""

import json

import pytest

from shoal.training.errors import TrainingError
from shoal.training.lm.document_tokens import DocumentTokens
from shoal.training.lm.tokenizer import FileTokenizer

WORDS = ["fish", "shoal", "<s>", "</s>", "<|turn|>", "[CLS]", "[SEP]"]
WRAPPED = [{"SpecialToken": {"id": "[CLS]", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}]


def tokenizer_file(*single):
    """A tokenizer of words whose post-processor puts the special tokens of `single` in."""
    names = [each["SpecialToken"]["id"] for each in single if "SpecialToken" in each]
    processor = {
        "type": "TemplateProcessing",
        "single": list(single),
        "pair": [*single, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {
            name: {"id": name, "ids": [WORDS.index(name)], "tokens": [name]} for name in names
        },
    }
    content = {
        "pre_tokenizer": {"type": "Whitespace"},
        "post_processor": processor if single else None,
        "model": {
            "type": "WordLevel",
            "vocab": {word: token for token, word in enumerate(WORDS)},
            "unk_token": "fish",
        },
    }
    return json.dumps(content).encode()


def of(data=None, *, config=None, **files):
    named = {f"{name}.json": json.dumps(content).encode() for name, content in files.items()}
    return DocumentTokens.of(FileTokenizer(data or tokenizer_file()), named, config or {})


def test_a_tokenizer_that_ends_texts_itself_ends_documents_too():
    both = tokenizer_file(*WRAPPED, {"SpecialToken": {"id": "[SEP]", "type_id": 0}})
    assert of(both, config={"eos_token_id": 3}) == DocumentTokens((5,), (6,))


def test_the_end_is_one_at_which_the_model_is_stopped():
    named = {"eos_token": "<|turn|>"}
    assert of(tokenizer_config=named).end == (4,)
    assert of(tokenizer_config={"eos_token": {"content": "</s>"}}).end == (3,)
    assert of(special_tokens_map=named).end == (4,)
    stops = {"eos_token_id": [3, 4]}
    assert of(tokenizer_config=named, generation_config=stops).end == (4,)
    assert of(tokenizer_config=named, config={"eos_token_id": 3}).end == (3,)
    assert of(config={"text_config": {"eos_token_id": 3}}).end == (3,)


def test_a_mesh_agrees_on_them_in_its_configuration():
    chosen = DocumentTokens((2,), (3,))
    config = {"document_tokens": chosen.to_json()}
    assert DocumentTokens.agreed(config) == chosen
    assert DocumentTokens.agreed({}) is None
    data = tokenizer_file()
    texts = ["fish shoal", "shoal"]
    new, old = FileTokenizer(data, chosen), FileTokenizer(data)
    assert [each.tolist() for each in new.encode_documents(texts)] == [[2, 0, 1, 3], [2, 1, 3]]
    # A mesh of an earlier release goes on as it began, and so do the tokens that it has kept.
    assert [each.tolist() for each in old.encode_documents(texts)] == [[0, 1, 0], [1, 0]]
    assert new.identity != old.identity


@pytest.mark.parametrize(
    "said", [None, {"begin": [1]}, {"begin": [], "end": 3}, {"begin": [], "end": [-1]}, "</s>"]
)
def test_what_cannot_be_tokens_is_refused(said):
    expected = "contain token ids" if said == {"begin": [], "end": [-1]} else "have "
    with pytest.raises(TrainingError, match=f"^document_tokens must {expected}"):
        DocumentTokens.agreed({"document_tokens": said})
