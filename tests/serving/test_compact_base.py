"""A large base model stays in bfloat16, and gives the results of a float32 one."""

import pytest
import torch
from safetensors.torch import load_file, save_file

from shoal.node.common.errors import UserError
from shoal.node.creation.measure import first_anchor
from shoal.serving.evaluate import evaluate
from shoal.serving.export import gguf_file
from shoal.serving.export.whole_model import write_whole
from shoal.serving.generate import continue_text, text_model
from shoal.serving.llama_engine import EngineSettings
from shoal.serving.offload import offload
from shoal.serving.open_model import open_model
from shoal.serving.open_text import TextOpener
from shoal.serving.sampling import Sampling
from shoal.training.device import CPU
from shoal.training.errors import FallbackWarning, TrainingError
from shoal.training.lm.build import adapted_model
from shoal.training.lm.model import LanguageModel
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.models.adapters import merged_parameters
from shoal.training.models.config import default_config
from shoal.training.models.frozen import is_compact
from tests.node.certified import CertifiedMesh
from tests.training.base_models import adapters_of, write_base

pytest.importorskip("peft", reason="the extra `lora` is not installed")

CONFIG = {**default_config(), "num_hidden_layers": 2, "num_key_value_heads": 2}


def write_rounded(directory, except_for=""):
    directory.mkdir(exist_ok=True)
    write_base(directory, CONFIG)
    file = directory / "model.safetensors"
    tensors = {
        n: t.clone() if n == except_for else t.bfloat16() for n, t in load_file(file).items()
    }
    save_file(tensors, file, {"format": "pt"})
    return directory


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return write_rounded(tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="module")
def checkpoint(base, tmp_path_factory):
    lora = adapters_of(base, rank=4, alpha=8, target_modules=["q_proj", "v_proj", "down_proj"])
    model = LanguageModel(adapted_model(CONFIG, lora, base, seed=0))
    model.flat.add_(torch.randn(model.size, generator=torch.Generator().manual_seed(1)) / 9)
    files = ByteTokenizer().files()
    mesh = CertifiedMesh(
        "ABCD", anchor=first_anchor(model), height=5, tokenizer=files, model=CONFIG, lora=lora
    )
    return mesh.write(tmp_path_factory.mktemp("node"))


@pytest.fixture
def count_as_large(monkeypatch):
    return lambda: monkeypatch.setattr("shoal.training.lm.checkpoint.READY_VALUES", 0)


def stays_in_bfloat16(directory, base=None, *, compact=True):
    return is_compact(open_model(directory, base, compact=compact)[0].module)


def test_only_a_large_model_that_needs_no_rounding_stays_in_bfloat16(
    checkpoint, base, count_as_large, tmp_path
):
    assert not stays_in_bfloat16(checkpoint, base)
    count_as_large()
    assert stays_in_bfloat16(checkpoint, base) and stays_in_bfloat16(base)
    assert not stays_in_bfloat16(checkpoint, base, compact=False)
    assert not stays_in_bfloat16(write_rounded(tmp_path, except_for="model.embed_tokens.weight"))


def test_a_truncated_model_is_reported(count_as_large, tmp_path):
    count_as_large()
    file = write_rounded(tmp_path) / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-100])
    with pytest.raises(TrainingError, match=tmp_path.name):
        open_model(tmp_path, compact=True)


def test_evaluation_gives_the_same_loss(checkpoint, base, count_as_large, tmp_path):
    (data := tmp_path / "test.txt").write_text("The tide turns twice a day. " * 20)

    def losses():
        results = (evaluate(it, str(data), base=base, device=CPU) for it in (checkpoint, base))
        return [each.score["loss"] for each in results]

    expected = losses()
    count_as_large()
    assert losses() == pytest.approx(expected, rel=1e-6)
    assert expected[0] != pytest.approx(expected[1], rel=1e-4)


@pytest.mark.parametrize("precision", ["f32", "q4_0"])
def test_a_gguf_file_has_the_same_bytes(checkpoint, base, count_as_large, tmp_path, precision):
    pytest.importorskip("gguf", reason="the extra `serve` is not installed")
    gguf_file.export(checkpoint, file := tmp_path / "model.gguf", precision, base=base)
    count_as_large()
    assert gguf_file.matches(file, checkpoint, base=base, trust=None).precision == precision


def test_a_merged_model_has_the_same_bytes(checkpoint, base, count_as_large, tmp_path):
    def written(name):
        write_whole(checkpoint, tmp_path / name, base=base, trust=None)
        return (tmp_path / name / "model.safetensors").read_bytes()

    expected = written("float32")
    count_as_large()
    assert written("compact") == expected


def test_a_server_computes_the_same_after_merging_and_offloading(
    checkpoint, base, count_as_large, monkeypatch
):
    monkeypatch.setattr("shoal.serving.offload.SMALL_BYTES", 0)

    def generated():
        model, tokenizer = open_model(checkpoint, base, compact=True)
        model.end_training()
        assert dict(merged_parameters(model.module))
        offload(model.module)
        sampling = Sampling(temperature=0, tokens_max=6, logprobs=0)
        pieces = text_model(checkpoint, model, tokenizer).stream([*b"The tide"], sampling)
        return [each.logprob for piece in pieces for each in piece.likelihoods]

    expected = generated()
    count_as_large()
    assert len(expected) == 6 and generated() == pytest.approx(expected, abs=1e-4)


def test_generation_stays_in_bfloat16_only_if_memory_is_short(
    checkpoint, base, count_as_large, monkeypatch
):
    def generated():
        return continue_text(checkpoint, "The tide", base=base, tokens=8, temperature=0, seed=0)

    expected = generated()
    count_as_large()
    assert generated() == expected
    monkeypatch.setattr("shoal.serving.generate.available_bytes", lambda: 1000)
    with pytest.warns(FallbackWarning, match="cpu has 0.0 GiB free, so it stays in bfloat16"):
        assert generated() == expected


@pytest.mark.parametrize("engine", [None, EngineSettings()], ids=["chosen", "as a fallback"])
def test_a_server_converts_the_model_when_torch_generates(
    base, count_as_large, monkeypatch, engine
):
    def refuse(*_):
        raise UserError("not supported")

    monkeypatch.setattr("shoal.serving.open_text.source_of", refuse)
    count_as_large()
    opened = TextOpener(base=None, device=CPU, engine=engine).plain(base)
    assert {each.dtype for each in opened.model._module.parameters()} == {torch.float32}
