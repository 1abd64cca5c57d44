"""Take a tiny model of transformers into a mesh, train it, and export it."""

import json
import tempfile
import warnings
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
import transformers
from safetensors.torch import load_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers.models.auto import modeling_auto

from shoal.gossip.anchor import Anchor
from shoal.node.common.errors import UserError
from shoal.node.creation.create import create_mesh
from shoal.node.creation.request import MeshRequest
from shoal.node.storage.genesis import load_genesis
from shoal.serving.export.whole_model import write_whole
from shoal.serving.generate import text_model
from shoal.serving.open_model import open_model
from shoal.serving.sampling import Sampling
from shoal.training.errors import FallbackWarning, one_line
from shoal.training.models.build import offline, silence_loading
from shoal.training.rounds import RoundOrder
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from tests.architectures.tiny import tiny_config
from tests.node.certified import certified_in

CLASSES = {
    "causal": modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    "image-text": modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
    "masked": modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES,
}
TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}[{{ m['role'] }}]{{ m['content'] }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)
CHAT = [{"role": "user", "content": "hello"}]
TOKENS = torch.arange(70, 86)[None]
# A configuration that the rules of tiny.py have failed to shrink.
PARAMETERS_MAX = 2_000_000
# Logits are equal within this share of the largest one, and training must change them far more.
ROUNDING, LEARNED = 2e-4, 2e-3


class Status(StrEnum):
    """How a model's walk has ended. `walk` raises an error for one that comes out wrong."""

    WORKS = "works"
    REFUSED = "refused"
    NOT_BUILT = "not built"
    PENDING = "not tried"
    WRONG = "wrong"


class Outcome(NamedTuple):
    """A status, and the cause unless the model works."""

    status: Status
    cause: str = ""


class Model(NamedTuple):
    """A class of transformers, by its kind and its model type."""

    kind: str
    model_type: str

    @property
    def class_name(self):
        return CLASSES[self.kind][self.model_type]

    def __str__(self):
        return f"{self.kind}:{self.model_type}"


def all_models():
    """Return the library's models. A class that is both causal and image-text counts as causal."""
    found = (Model(kind, name) for kind, names in CLASSES.items() for name in sorted(names))
    return [
        each
        for each in found
        if each.kind != "image-text" or CLASSES["causal"].get(each.model_type) != each.class_name
    ]


@cache
def tokenizer():
    """Return a tokenizer with a token for each byte, and a chat template."""
    special = ["<pad>", "<s>", "</s>", "<|end|>", "<mask>"]
    letters = [*special, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    raw = Tokenizer(models.BPE({each: number for number, each in enumerate(letters)}, []))
    raw.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    raw.decoder = decoders.ByteLevel()
    raw.add_special_tokens(special)
    raw.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=raw,
        pad_token="<pad>",
        bos_token="<s>",
        eos_token="</s>",
        mask_token="<mask>",
        chat_template=TEMPLATE,
    )


def write_text(directory):
    """Write a few short documents; returns their file."""
    rows = ({"text": f"Story {number}: a shoal of fish. " * 3} for number in range(24))
    (file := directory / "text.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def write_base(directory, model, dtype=torch.float32, shard_size="1GB", **changes):
    """Publish a model in which no tensor has its default, and bfloat16 holds every weight."""
    silence_loading()
    values = tiny_config(model.model_type, masked=model.kind == "masked") | changes
    config = transformers.AutoConfig.for_model(values.pop("model_type"), **values)
    model_class = getattr(transformers, model.class_name)
    if model_class.config_class is type(config.get_text_config()):
        config = config.get_text_config()
    with torch.device("meta"):
        if model_class(config).num_parameters() > PARAMETERS_MAX:
            raise ValueError("the configuration does not shrink")
    torch.manual_seed(0)
    module = model_class(config).float().eval()
    for tensor in module.state_dict().values():
        if tensor.is_floating_point():
            # A zero among others may have to be one, as in a mask.
            by = 0.05 * torch.rand_like(tensor)
            tensor.copy_((tensor + (by * tensor if tensor.any() else by)).bfloat16())
        elif tensor.dtype != torch.bool and not tensor.any():
            # A table that is filled after pretraining, such as that of each token's experts.
            tensor.random_(2)
    if module.can_generate():
        module.generation_config.eos_token_id = [2, 3]
    if dtype != torch.float32:
        module.to(dtype)
    module.save_pretrained(directory, max_shard_size=shard_size)
    tokenizer().save_pretrained(directory)
    return directory


def published(directory):
    """Load a directory as the class that it declares, which must find all its tensors."""
    (name,) = json.loads((directory / "config.json").read_text())["architectures"]
    module, report = getattr(transformers, name).from_pretrained(
        directory, dtype=torch.float32, output_loading_info=True
    )
    assert not report["missing_keys"], report
    return module.eval()


def logits_of(module):
    """Return a model's logits for the same tokens. A few models draw random numbers."""
    torch.manual_seed(0)
    options = {"use_cache": False} if module.can_generate() else {}
    # Without the padding token, whose tied embedding some classes clear when they are loaded.
    logits = module.eval()(input_ids=TOKENS, **options).logits[..., 1:]
    return logits.masked_fill(logits == torch.finfo(logits.dtype).min, 0)


def difference(logits, expected):
    """Return the largest difference, as a share of the largest logit."""
    return float((logits - expected).detach().abs().max() / expected.detach().abs().max())


def tensors_in(directory):
    """Return all tensors of a directory's files, by name."""
    files = directory.glob("*.safetensors")
    return {name: each for file in files for name, each in load_file(file).items()}


def create(directory, base, text, **options):
    """Create a mesh of one node; returns the node's directory."""
    create_mesh(MeshRequest(directory, host="127.0.0.1", data=str(text), model=base, **options))
    return directory / "node0"


def train(node, base, text):
    """Take two steps; returns the trained module and its certified checkpoint."""
    genesis, anchor, _ = load_genesis(node / "genesis")
    config = SessionConfig(
        model=genesis.model_config,
        lora=genesis.lora,
        base=str(base) if genesis.lora else "",
        data=str(text),
        learning_rate=0.02 if genesis.lora else 0.002,
        weight_decay=0.1,
        warmup_tokens=0,
        schedule_tokens=1000,
        muon_scale=0.0,
        tokenizer=str(node / "genesis" / "tokenizer"),
        batch=2,
        sequence=16,
    )
    session = TrainingSession(config)
    session.rebase(anchor.to_weights())
    order = RoundOrder(round=1, steps=2, tokens_done=0, tokens_per_step=32)
    session.run_round(order, torch.empty(session.parameters), lambda: None)
    trained = Anchor.from_weights(anchor.schema, session.model.flat.detach())
    # The shared model rounds to fixed point, which tiny weights show.
    session.model.flat.copy_(trained.to_weights())
    return session.model.module, certified_in(node, trained)


def walk(model, *, lora):
    """Return how a model fares with adapters, or with all its weights trained."""
    with tempfile.TemporaryDirectory() as place, offline(), warnings.catch_warnings():
        # Shoal says which of its optimisations a model lacks.
        warnings.simplefilter("ignore", FallbackWarning)
        warnings.filterwarnings("ignore", "fan_in_fan_out")
        return _walk(Path(place), model, lora=lora)


def _walk(place, model, *, lora):
    try:
        base = write_base(place / "base", model)
        original = published(base)
    except Exception as error:  # This is transformers alone, which may raise anything.
        return Outcome(Status.NOT_BUILT, one_line(error))
    text = write_text(place)
    try:
        node = create(place / "mesh", base, text, lora=lora)
    except UserError as error:
        assert not (place / "mesh").exists()
        return Outcome(Status.REFUSED, str(error).replace(f"{place}/", ""))
    if not lora:
        # Before any training, the mesh has the model that it was given.
        untrained = open_model(certified_in(node, height=2))[0].module
        assert difference(logits_of(untrained), logits_of(original)) <= ROUNDING, "going in"
    module, checkpoint = train(node, base, text)
    expected = logits_of(module)
    assert difference(logits_of(original), expected) >= LEARNED, "nothing was learned"
    write_whole(checkpoint, place / "out", base=base, trust=None)
    exported = published(place / "out")
    assert type(exported) is type(original)
    assert difference(logits_of(exported), expected) <= ROUNDING, "the export"
    _require_same_otherwise(base, place / "out")
    if model.kind != "masked":
        _require_untouched(original, exported)
        _require_served(checkpoint, base, exported)
    if lora:
        import peft

        adapted = peft.PeftModel.from_pretrained(original, checkpoint)
        assert difference(logits_of(adapted), expected) <= ROUNDING, "the adapters in peft"
    return Outcome(Status.WORKS)


def _require_same_otherwise(base, export):
    """Compare the tensors' names and shapes, the tokenizer, and where generation stops."""

    def facts(directory):
        found = transformers.PreTrainedTokenizerFast.from_pretrained(directory)
        file = directory / "generation_config.json"
        return {
            "tensors": {name: (it.shape, it.dtype) for name, it in tensors_in(directory).items()},
            "chat": found.apply_chat_template(CHAT, add_generation_prompt=True)["input_ids"],
            "special": found.special_tokens_map,
            "generation": file.is_file() and json.loads(file.read_text()),
        }

    before, after = facts(base), facts(export)
    for name, each in before.items():
        assert after[name] == each, f"{name}: {set(after[name]) ^ set(each)}"


def _require_untouched(original, exported):
    """Require that a multimodal model keeps the parameters on which text does not depend."""
    if original.config.model_type not in CLASSES["image-text"]:
        return
    logits_of(original).sum().backward()
    for name, each in original.named_parameters():
        # Text also uses idle experts, and the indexers that select tokens without a gradient.
        is_for_text = ".experts." in name or ".indexer." in name
        if each.grad is None and each.requires_grad and not is_for_text:
            # The shared model has a resolution of 2^-24.
            torch.testing.assert_close(
                exported.get_parameter(name), each, rtol=0, atol=1e-6, msg=name
            )


def _require_served(checkpoint, base, exported):
    """Require that the server continues a text with the likeliest tokens of the export."""
    model, own = open_model(checkpoint, base)
    writer, tokens = text_model(checkpoint, model, own), TOKENS[0].tolist()
    sampling = Sampling(tokens_max=3, temperature=0, logprobs=0)
    pieces = [each for piece in writer.stream(tokens, sampling) for each in piece.likelihoods]
    for served in pieces:
        with torch.no_grad():
            logits = exported(input_ids=torch.tensor([tokens]), use_cache=False).logits[0, -1]
        best = logits.log_softmax(-1).max(-1)
        assert abs(served.logprob - float(best.values)) <= 1e-3, "the server"
        tokens.append(int(best.indices))
