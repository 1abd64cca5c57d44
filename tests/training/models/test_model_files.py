"""What older libraries read of a model is there too."""

import json
from pathlib import Path

import pytest
from transformers import AutoConfig, AutoTokenizer

from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.lm.tokenizer_files import model_files
from shoal.training.models.config import TOKENIZER_CONFIG, as_trained

SCALED = {"rope_type": "linear", "factor": 2.0, "rope_theta": 5e5}


@pytest.mark.parametrize(
    ("rope", "expected"),
    [
        ({"rope_type": "default", "rope_theta": 1e5}, {"rope_theta": 1e5}),
        ({"rope_theta": 7.0}, {"rope_theta": 7.0}),
        (SCALED, {"rope_theta": 5e5, "rope_scaling": SCALED}),
        ({"full_attention": SCALED, "sliding_attention": SCALED}, {}),
        (None, {}),
    ],
)
def test_positions_have_their_older_names(rope, expected) -> None:
    config = {"model_type": "llama", "rope_parameters": rope}
    found = as_trained(config)
    assert found == {**config, **expected}
    if expected:
        parsed = AutoConfig.for_model(**found).to_dict()
        assert (
            parsed["rope_parameters"] == AutoConfig.for_model(**config).to_dict()["rope_parameters"]
        )


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        ({"tokenizer_class": "TokenizersBackend"}, {"tokenizer_class": "PreTrainedTokenizerFast"}),
        ({"extra_special_tokens": ["a"]}, {"additional_special_tokens": ["a"]}),
        ({"extra_special_tokens": {"x": "a"}}, {"extra_special_tokens": {"x": "a"}}),
        ({"tokenizer_class": "GPT2Tokenizer"}, {"tokenizer_class": "GPT2Tokenizer"}),
    ],
)
def test_tokenizers_have_the_classes_of_transformers_4(tmp_path: Path, own, expected) -> None:
    ByteTokenizer().save(tmp_path)
    (tmp_path / TOKENIZER_CONFIG).write_text(json.dumps(own))
    content = model_files(tmp_path)[TOKENIZER_CONFIG]
    assert json.loads(content) == expected
    if own == expected:
        assert content == json.dumps(own).encode()
    (tmp_path / TOKENIZER_CONFIG).write_bytes(content)
    if "GPT2" not in str(own):
        assert AutoTokenizer.from_pretrained(tmp_path)("a").input_ids == [97]
