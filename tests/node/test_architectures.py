"""What goes in comes out: a mesh that learns nothing gives back the model that it began with.

Founded from a directory that transformers wrote, trained for a step at a learning rate of 0, and
written as a checkpoint, each architecture answers as it did, and stops where it did.
"""

import json
import re
from pathlib import Path

import pytest
import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers

from shoal.gossip.manifest import Manifest
from shoal.node.common.errors import UserError
from shoal.node.creation.create import create_mesh
from shoal.node.creation.request import MeshRequest
from shoal.node.storage.checkpoints import CheckpointFiles, CheckpointStore
from shoal.node.storage.genesis import load_genesis
from shoal.serving.open_model import open_model
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from tests.node.architectures import CAUSAL, MASKED, TINY

TEXT = "hello world, a shoal of fish "
PROMPTS = ["hello", "a shoal of"]
CHAT = [{"role": "user", "content": "hello"}]
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}[{{ m['role'] }}]{{ m['content'] }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
ALL = [("causal", name) for name in CAUSAL] + [("masked", name) for name in MASKED]


@pytest.fixture(scope="module")
def tokenizer():
    raw = Tokenizer(models.BPE())
    raw.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    raw.decoder = decoders.ByteLevel()
    special = ["<pad>", "<s>", "</s>", "<|end|>", "<mask>"]
    trainer = trainers.BpeTrainer(
        vocab_size=280,
        special_tokens=special,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    raw.train_from_iterator([TEXT] * 9, trainer)
    raw.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    names = dict(zip(("pad", "bos", "eos"), special, strict=False))
    found = transformers.PreTrainedTokenizerFast(
        tokenizer_object=raw,
        mask_token="<mask>",
        **{f"{name}_token": token for name, token in names.items()},
    )
    found.chat_template = TEMPLATE
    return found


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    place = tmp_path_factory.mktemp("text")
    for number in range(30):
        (place / f"{number}.txt").write_text(f"Story {number}. " + TEXT * 12)
    return place


def factory(kind):
    masked = kind == "masked"
    return transformers.AutoModelForMaskedLM if masked else transformers.AutoModelForCausalLM


def write_base(directory, kind, name, tokenizer, **changes):
    """A model as `save_pretrained` writes it, whose every tensor is no default."""
    further = (MASKED if kind == "masked" else CAUSAL)[name][1]
    values = {
        key: value for key, value in {**TINY, **further, **changes}.items() if value is not None
    }
    config = transformers.AutoConfig.for_model(name, **values)
    torch.manual_seed(0)
    module = factory(kind).from_config(config).float().eval()
    saved = module.state_dict()
    with torch.no_grad():
        for part, tensor in (*module.named_parameters(), *module.named_buffers()):
            if part in saved and tensor.is_floating_point():
                # A zero among others may have to be one, as in a mask.
                by = 0.05 * torch.rand_like(tensor)
                tensor.add_(by * tensor if tensor.any() else by)
    if kind == "causal":
        module.generation_config.eos_token_id = [2, 3]
    module.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return directory


def found(directory, base, text):
    """Create a mesh of one node from a model's directory; returns the node's."""
    create_mesh(MeshRequest(directory, host="127.0.0.1", data=str(text), model=base))
    return directory / "node0"


def checkpoint_of(node, text):
    """Train for a step that learns nothing; returns the directory of the checkpoint after it."""
    genesis, anchor, files = load_genesis(node / "genesis")
    session = TrainingSession(
        SessionConfig(
            model=genesis.model_config,
            data=str(text),
            learning_rate=0.0,
            warmup_tokens=0,
            schedule_tokens=1,
            muon_scale=1.0,
            tokenizer=str(node / "genesis" / "tokenizer"),
            batch=2,
            sequence=16,
        )
    )
    delta = torch.empty(session.parameters)
    session.rebase(anchor.to_weights())
    session.run_round(
        RoundOrder(round=1, steps=1, tokens_done=0, tokens_per_step=32), delta, lambda: None
    )
    assert not delta.any()
    store = CheckpointStore(node / "checkpoints")
    store.write(
        CheckpointFiles(1, b"operation", b"certificate", b"settled", bytes(anchor.data)),
        anchor,
        Manifest.of(anchor),
        genesis=genesis.document,
        deltas=None,
        model_config=genesis.model_config,
        tokenizer=files,
        facts={},
    )
    return store.path(1)


def behaviour(directory, kind):
    """What a model's directory does in the hands of transformers."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(directory)
    model, loading = factory(kind).from_pretrained(directory, output_loading_info=True)
    assert not loading["missing_keys"] and not loading["unexpected_keys"]
    model.eval()
    assert model.dtype == torch.float32
    prompts = [tokenizer(prompt, return_tensors="pt").input_ids for prompt in PROMPTS]
    said = {
        "prompts": [prompt.tolist() for prompt in prompts],
        "chat": tokenizer.apply_chat_template(CHAT, add_generation_prompt=True)["input_ids"],
        "special": tokenizer.special_tokens_map,
    }
    with torch.no_grad():
        logits = torch.cat([model(input_ids=prompt).logits.flatten() for prompt in prompts])
        if kind == "causal":
            said["stops"] = model.generation_config.eos_token_id
            said["texts"] = [
                model.generate(prompt, max_new_tokens=8, do_sample=False).tolist()
                for prompt in prompts
            ]
    return logits, said


@pytest.mark.parametrize(("kind", "name"), ALL)
@pytest.mark.slow
def test_what_a_model_says_and_where_it_stops_is_as_it_was(tmp_path, tokenizer, text, kind, name):
    base = write_base(tmp_path / "base", kind, name, tokenizer)
    checkpoint = checkpoint_of(found(tmp_path / "mesh", base, text), text)
    (before, said), (after, says) = (behaviour(each, kind) for each in (base, checkpoint))
    torch.testing.assert_close(after, before, atol=1e-4, rtol=1e-4)
    assert says == said


def test_weights_of_half_precision_come_back_as_they_were_trained(tmp_path, tokenizer, text):
    base = write_base(tmp_path / "base", "causal", "llama", tokenizer)
    module = transformers.AutoModelForCausalLM.from_pretrained(base)
    module.to(torch.bfloat16).save_pretrained(base)
    assert json.loads((base / "config.json").read_text())["dtype"] == "bfloat16"
    after, _ = behaviour(checkpoint_of(found(tmp_path / "mesh", base, text), text), "causal")
    module.float()
    encoded = [tokenizer(prompt, return_tensors="pt").input_ids for prompt in PROMPTS]
    with torch.no_grad():
        before = torch.cat([module(input_ids=each).logits.flatten() for each in encoded])
    torch.testing.assert_close(after, before, atol=1e-5, rtol=1e-4)


def refuse(tmp_path, base, text):
    with pytest.raises(UserError) as refused:
        found(tmp_path / "mesh", base, text)
    assert "\n" not in str(refused.value)
    assert not (tmp_path / "mesh").exists()
    return str(refused.value)


def test_a_model_that_would_lose_a_part_is_refused_by_name(tmp_path, tokenizer, text):
    base = write_base(tmp_path / "base", "causal", "llama", tokenizer)
    config = transformers.AutoConfig.from_pretrained(base)
    transformers.LlamaForSequenceClassification(config).save_pretrained(base)
    assert "score.weight" in refuse(tmp_path, base, text)


def test_a_model_that_sees_what_it_is_to_predict_is_refused(tmp_path, tokenizer, text):
    values = {**TINY, "emb_dim": 32, "n_layers": 2, "n_heads": 4, "causal": False}
    config = transformers.AutoConfig.for_model("xlm", **values)
    transformers.XLMWithLMHeadModel(config).save_pretrained(tmp_path / "base")
    tokenizer.save_pretrained(tmp_path / "base")
    assert "attends to future tokens" in refuse(tmp_path, tmp_path / "base", text)


def test_generation_settings_that_no_server_could_use_are_refused(tmp_path, tokenizer, text):
    base = write_base(tmp_path / "base", "causal", "llama", tokenizer)
    (base / "generation_config.json").write_text('{"temperature": "warm"}')
    assert "generation_config.json: temperature must be" in refuse(tmp_path, base, text)


def test_the_manual_names_these_architectures():
    page = (Path(__file__).parents[2] / "docs" / "architectures.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `([\w-]+)` \| (causal|masked) \| (.+) \|$", page, re.MULTILINE)
    known = {"causal": CAUSAL, "masked": MASKED}
    assert rows == [(name, kind, known[kind][name][0]) for kind, name in ALL]


@pytest.mark.parametrize(("kind", "name"), ALL)
@pytest.mark.slow
def test_a_base_in_bfloat16_trains_default_adapters_and_keeps_its_logits(
    tmp_path, tokenizer, text, monkeypatch, kind, name
):
    pytest.importorskip("peft", reason="the extra `lora` is not installed")
    base = write_base(tmp_path / "base", kind, name, tokenizer)
    factory(kind).from_pretrained(base).bfloat16().save_pretrained(base)
    # This includes a trial training step.
    create_mesh(
        MeshRequest(tmp_path / "mesh", host="127.0.0.1", data=str(text), model=base, lora=True)
    )
    monkeypatch.setattr("shoal.training.lm.checkpoint.READY_VALUES", 0)
    models = (open_model(base, compact=each)[0] for each in (False, True))
    expected, actual = (each.logits(torch.arange(5, 21)[None]) for each in models)
    # Some architectures round the input or output of an embedding to the type of its weights.
    torch.testing.assert_close(actual, expected, rtol=0, atol=0.03 * float(expected.std()))
