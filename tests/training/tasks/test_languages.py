"""Multilingual translators are trained, served and saved with their language tokens."""

import json

import pytest
import torch
import transformers as hf

from shoal.serving.open_model import open_checkpoint
from tests.training.tasks import tiny
from tests.training.tasks.test_builtin_tasks import WRITE, Member

pytestmark = pytest.mark.filterwarnings("ignore:Recommended. pip install sacremoses")
SPECIAL = ["<s>", "<pad>", "</s>", "<unk>"]
PIECES = [f"▁{word}" for word in tiny.WORDS[5:]]
MBART = ["en_XX", "de_DE", "fr_XX"]


def sentencepiece_files(place, tokens):
    library = pytest.importorskip("sentencepiece")
    with (place / "words.spm").open("wb") as file:
        library.SentencePieceTrainer.train(
            sentence_iterator=map(" ".join, tiny.PHRASES),
            model_writer=file,
            model_type="word",
            vocab_size=len(PIECES) + 3,
            minloglevel=2,
        )
    (place / "words.json").write_text(json.dumps({each: n for n, each in enumerate(tokens)}))
    return str(place / "words.json"), str(place / "words.spm")


def tokenizer_of(name, place, **options):
    tokens = [*SPECIAL, *PIECES]
    if name == "marian":
        vocabulary, model = sentencepiece_files(place, [*tokens, ">>fra<<", ">>deu<<"])
        return hf.MarianTokenizer(model, model, vocabulary)
    if name == "m2m100":
        return hf.M2M100Tokenizer(*sentencepiece_files(place, tokens), **options)
    if name == "nllb":
        codes = ["eng_Latn", "deu_Latn", "fra_Latn"]
        tokens += ["▁", *"abcdefghijklmnopqrstuvwxyz", *codes]
        vocabulary = {each: n for n, each in enumerate(tokens)}
        return hf.NllbTokenizer(vocabulary, [], extra_special_tokens=codes, **options)
    factory = hf.MBartTokenizer if name == "mbart" else hf.MBart50Tokenizer
    return factory([(each, 0.0) for each in (*tokens, *MBART, "<mask>")], **options)


@pytest.fixture
def use(monkeypatch):
    """Return a function that makes `tiny.init` use a multilingual model."""

    def pretrained(place, name, **options):
        place.mkdir()
        tokenizer = tokenizer_of(name, place, **options)
        model_type = {"nllb": "m2m_100", "m2m100": "m2m_100", "mbart50": "mbart"}.get(name, name)
        config = hf.AutoConfig.for_model(
            model_type,
            **tiny.BOTH,
            vocab_size=len(tokenizer) if name == "marian" else 200,
            max_position_embeddings=32,
            pad_token_id=1,
            eos_token_id=2,
            forced_eos_token_id=2,
            decoder_start_token_id=2,
            encoder_layerdrop=0.0,
            decoder_layerdrop=0.0,
        )
        torch.manual_seed(0)
        hf.AutoModelForSeq2SeqLM.from_config(config).save_pretrained(place)
        tokenizer.save_pretrained(place)
        return place

    return lambda **options: monkeypatch.setattr(
        tiny, "pretrained", lambda place, name: pretrained(place, name, **options)
    )


@pytest.mark.parametrize(
    ("name", "declared", "option", "source", "start"),
    [
        ("mbart", {}, "fr:de", "fr_XX", ["de_DE"]),
        ("mbart50", {}, "fr_XX:de", "fr_XX", ["</s>", "de_DE"]),
        ("mbart50", {"src_lang": "de_DE", "tgt_lang": "fr_XX"}, "", "de_DE", ["</s>", "fr_XX"]),
        ("nllb", {"legacy_behaviour": True}, "fra:deu_Latn", "fra_Latn", ["</s>", "deu_Latn"]),
        ("m2m100", {}, "fr:de", "__fr__", ["</s>", "__de__"]),
        ("marian", {}, "deu", ">>deu<<", ["</s>"]),
    ],
)
@pytest.mark.slow
def test_language_tokens(tmp_path, use, name, declared, option, source, start):
    use(**declared)
    member = Member(tmp_path, name, WRITE, "--language", option)
    place = member.written()
    workload, module = open_checkpoint(place, None)
    tokenizer, task = hf.AutoTokenizer.from_pretrained(place), workload.task

    def tokens(row):
        return tokenizer.convert_ids_to_tokens(row.tolist())

    tensors, seen = member.model.encode(member.batch), []
    assert source in tokens(tensors["input_ids"][0])
    with module.get_decoder().register_forward_pre_hook(
        lambda _, __, arguments: seen.append(arguments["input_ids"]), with_kwargs=True
    ):
        module(**tensors)
    assert tokens(seen[0][0])[: len(start)] == start
    assert task.texts(tensors["labels"][:1].clamp(min=1)) == [member.batch[0].target]

    inputs = tokenizer(f"{source} " * (name == "marian") + member.input, return_tensors="pt")
    generated = hf.AutoModelForSeq2SeqLM.from_pretrained(place).generate(**inputs, max_length=32)
    assert source in tokens(inputs["input_ids"][0])
    assert tokens(generated[0])[: len(start)] == start
    assert task.predict(module, member.input) == [{"generated_text": task.texts(generated)[0]}]
    assert "chrf" in member.session.evaluate_file(None)


@pytest.mark.parametrize(
    ("option", "message"),
    [("", "name yours with --language SOURCE:TARGET"), ("eng:de", "such as deu_Latn")],
)
def test_a_missing_or_unknown_language_is_refused(tmp_path, capsys, use, option, message):
    use()
    tiny.examples(tmp_path / "data", WRITE)
    assert tiny.init(tmp_path, "nllb", "--language", option) == 2
    assert message in capsys.readouterr().err


def test_marian_needs_no_option_if_the_texts_name_their_language(tmp_path, use):
    use()
    (tmp_path / "a.csv").write_text("source,target\n>>fra<< a tent,tent\n>>deu<< a rake,rake")
    assert tiny.init(tmp_path, "marian", data="a.csv") == 0
