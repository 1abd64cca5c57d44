"""The references of generated text, and the options of transcriptions."""

import pytest
import torch
import transformers

from shoal.recipe.recipe import Recipe
from shoal.training.data.examples import Example
from shoal.training.scores import Score, combine
from shoal.training.tasks.model import BuiltinModel
from shoal.training.tasks.seq2seq import SpeechToText, TextToText
from tests.training.tasks.tiny import pretrained, tone

AUDIO = tone(440)
CONTROL_TOKENS = ["<|en|>", "<|de|>", "<|transcribe|>", "<|startofprev|>"]


@pytest.mark.parametrize(("target", "is_known"), [("red tent", True), ("red tent 帐篷", False)])
def test_words_that_the_tokenizer_lacks_count_as_errors(tmp_path, target, is_known):
    module = transformers.AutoModelForSeq2SeqLM.from_pretrained(pretrained(tmp_path, "t5"))
    model = BuiltinModel(
        TextToText(module.config.to_dict(), tmp_path), module, None, has_adapters=False
    )
    batch = [Example("a red tent", target, tmp_path / "rows.csv")]
    module.generate = lambda **_: model.encode(batch)["labels"]
    with torch.no_grad():
        score = model.score([batch])
    assert (score["chrf"] > 99, score["bleu"] > 99) == (is_known, is_known)


@pytest.fixture
def whisper(tmp_path):
    """A multilingual model, and a function that returns the decoder's first input for options."""
    module = transformers.AutoModelForSpeechSeq2Seq.from_pretrained(pretrained(tmp_path, "whisper"))
    task = SpeechToText(module.config.to_dict(), tmp_path)
    tokenizer = task.processor.tokenizer
    tokenizer.add_tokens(CONTROL_TOKENS, special_tokens=True)
    module.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    ids, settings = tokenizer.get_vocab(), module.generation_config
    settings.is_multilingual, settings.language, settings.task = True, "en", "transcribe"
    settings.lang_to_id = {name: ids[name] for name in CONTROL_TOKENS[:2]}
    settings.task_to_id = {"transcribe": ids["<|transcribe|>"]}
    settings.no_timestamps_token_id = ids["<|notimestamps|>"]

    def decoder_input(**options):
        calls = []
        embedding = module.get_decoder().embed_tokens
        with embedding.register_forward_pre_hook(lambda _, inputs: calls.append(inputs[0])):
            task.predict(module, AUDIO, **options)
        return "".join(tokenizer.convert_ids_to_tokens(calls[0][0]))

    return task, module, decoder_input


def test_language_and_prompt_condition_the_decoder_for_one_request(whisper):
    *_, decoder_input = whisper
    start = "<|startoftranscript|><|{}|><|transcribe|><|notimestamps|>".format
    assert decoder_input(language="de") == start("de")
    assert decoder_input(prompt="kayak") == f"<|startofprev|>Ġkayak{start('en')}"
    assert decoder_input(prompt="a" * 99 + "z") == f"<|startofprev|>{'a' * 10}z{start('en')}"
    assert decoder_input() == start("en")
    with pytest.raises(ValueError, match="language: xx"):
        decoder_input(language="xx")


def test_a_temperature_makes_transcripts_random(whisper):
    task, module, _ = whisper
    greedy = task.predict(module, AUDIO)
    assert task.predict(module, AUDIO, temperature=1) != greedy
    assert task.predict(module, AUDIO, temperature=1e-40) == greedy


def test_an_english_model_refuses_other_languages(tmp_path):
    module = transformers.AutoModelForSpeechSeq2Seq.from_pretrained(pretrained(tmp_path, "whisper"))
    task = SpeechToText(module.config.to_dict(), tmp_path)
    assert task.predict(module, AUDIO, language="en") == task.predict(module, AUDIO)
    with pytest.raises(ValueError, match="language must be en"):
        task.predict(module, AUDIO, language="de")


@pytest.mark.parametrize("text", ["x" * 29, "é" * 14 + "x", "ఎరుపు పడవx xx"])
def test_a_transcript_may_fill_all_positions(tmp_path, text):
    module = transformers.AutoModelForSpeechSeq2Seq.from_pretrained(pretrained(tmp_path, "whisper"))
    config = module.config.to_dict()
    task = SpeechToText(config, tmp_path)
    assert task.encode([AUDIO], [task.validated(AUDIO, text)[1]])["labels"].shape == (1, 32)
    model = BuiltinModel(task, module, None, has_adapters=False)
    with torch.no_grad():
        assert "cer" in model.score([[Example(AUDIO, text, tmp_path)]])
    older_mesh = SpeechToText(config | {"kept_tensors": []}, tmp_path)
    older_mesh.recipe = Recipe(fine_tunes=False)
    for each, longer in ((task, f"{text}x"), (older_mesh, text)):
        with pytest.raises(ValueError, match="maximum output length"):
            each.validated(AUDIO, longer)


def test_the_error_rates_of_members_combine_exactly(whisper):
    metrics = whisper[0].metrics
    transcripts, references = ["no", "a red tent", "帐"], ["Yes!", "a red tent is here", "帐篷"]
    members = [metrics(transcripts[part], references[part]) for part in (slice(1), slice(1, 3))]
    total = combine([Score(each.means, n) for each, n in zip(members, (1, 2), strict=True)])
    assert dict(total) == pytest.approx({"wer": 4 / 8, "cer": 12 / 23})


def test_transcription_may_fill_all_positions(whisper):
    task, module, _ = whisper
    letter = task.processor.tokenizer.convert_tokens_to_ids("x")
    module.generation_config.suppress_tokens = [*{*range(module.config.vocab_size)} - {letter}]
    assert task.predict(module, AUDIO) == {"text": "x" * 28}
    assert task.predict(module, AUDIO, prompt="ab") == {"text": "x" * 24}
