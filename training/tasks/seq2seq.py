"""Sequence-to-sequence tasks: translation, summarisation and speech recognition."""

from collections.abc import Sequence
from typing import Any

from shoal.training.data.column_names import COMPLETION, NAMES, PROMPT, TEXT
from shoal.training.data.examples import Columns
from shoal.training.data.media import SOUNDS, cut_at_pauses, sound
from shoal.training.lm.masking import IGNORE_INDEX
from shoal.training.scores import Score
from shoal.training.tasks.base import TOKENS_MAX, Kind, Tensors, text_of
from shoal.training.tasks.text_metrics import error_rates, translation_scores
from shoal.training.user.task_workload import moved

# The longest audio that is transcribed. Training examples must fit the model's window.
SECONDS_MAX = 3600
LANGUAGE = "shoal_language"
# Whisper's tokens before a transcript: start, language, task and "no timestamps".
PREFIX_TOKENS = 4
# Below this temperature, sampling would overflow, so decoding is greedy.
TEMPERATURE_MIN = 1e-5


class Writer(Kind):
    """An encoder-decoder model that generates text."""

    # Generation takes one forward pass per token, so few examples are scored.
    batch, answered = 8, 16
    batch_range = (4, 8)

    def judged(self, module: Any, output: Any, tensors: Tensors) -> list[tuple[str, None]]:
        inputs = dict(tensors)
        labels = inputs.pop("labels")
        written = module.generate(**inputs, max_new_tokens=labels.shape[1], num_beams=1)
        # Decoded labels would be poor references: they lack whatever the tokenizer does not know.
        return [(text, None) for text in self.texts(written)]

    def texts(self, rows: Any) -> list[str]:
        """Decode rows of token IDs to text."""
        return [self.processor.decode(row, skip_special_tokens=True).strip() for row in rows]


class TextToText(Writer):
    """Translation and summarisation."""

    name = "text2text-generation"
    auto_model = "AutoModelForSeq2SeqLM"
    columns = Columns(
        (*NAMES[PROMPT], *NAMES[TEXT], "dialogue"),
        (*NAMES[COMPLETION], "translation", "summary", "highlight"),
    )
    learning_share = 1.0

    def encode(self, given: Sequence[str], wanted: Sequence[str]) -> Tensors:
        return {**self.tokenized(given), "labels": _asked(self.tokenized(text_target=list(wanted)))}

    def metrics(self, said: Sequence[str], right: Sequence[str]) -> Score:
        return Score(translation_scores(said, right))

    def answer(self, module: Any, given: str) -> list[dict[str, str]]:
        most = min(TOKENS_MAX, self.config.get("max_position_embeddings", TOKENS_MAX))
        written = module.generate(**moved(self.tokenized([given]), module.device), max_length=most)
        return [{"generated_text": text} for text in self.texts(written)]


class SpeechToText(Writer):
    """Speech recognition with Whisper, for example to teach it a domain's vocabulary."""

    name = "automatic-speech-recognition"
    auto_model, auto_processor = "AutoModelForSpeechSeq2Seq", "AutoProcessor"
    columns = Columns(
        ("audio", "file name", "filename", "file", "path", "audio filepath"),
        ("transcription", "transcript", *NAMES[TEXT]),
        SOUNDS,
    )
    # The top half of the layers is the decoder.
    learning_share, batch, answered = 1 / 2, 4, 8
    batch_range = (4, 4)
    # There is no new head to train, and a high learning rate makes the model forget.
    rate_share = 1 / 8

    def checked(self, given: Any, wanted: Any) -> tuple[Any, str]:
        self._sound(given or b"")
        text = text_of(wanted)
        if 2 * self._labels([text]).shape[1] > self.config["max_target_positions"]:
            raise ValueError(
                "the audio file's transcript has more tokens than the model's maximum output length"
            )
        return given, text

    def encode(self, given: Sequence[Any], wanted: Sequence[str]) -> Tensors:
        return {**self.features(given), "labels": self._labels(wanted)}

    def features(self, given: Sequence[Any]) -> Tensors:
        """Return the encoder's input features for a batch of audio files."""
        hear = self.processor.feature_extractor
        return dict(
            hear([*map(self._sound, given)], sampling_rate=hear.sampling_rate, return_tensors="pt")
        )

    def metrics(self, said: Sequence[str], right: Sequence[str]) -> Score:
        return Score(error_rates(said, right, self.config.get(LANGUAGE)))

    def answer(
        self,
        module: Any,
        given: bytes,
        *,
        language: str = "",
        prompt: str = "",
        temperature: float = 0,
    ) -> dict[str, str]:
        """Transcribe audio. `prompt` is context for the model, such as the spelling of names."""
        hear, texts = self.processor.feature_extractor, []
        options = self._generation_options(module, language, prompt, temperature)
        # Whisper's own long-form decoding needs timestamps, which fine-tuning does not train.
        for part in cut_at_pauses(sound(given, hear.sampling_rate, SECONDS_MAX), hear.n_samples):
            heard = hear(part, sampling_rate=hear.sampling_rate, return_tensors="pt")
            texts += self.texts(module.generate(**moved(heard, module.device), **options))
        return {"text": " ".join(texts)}

    def _generation_options(
        self, module: Any, language: str, prompt: str, temperature: float
    ) -> dict[str, Any]:
        """Return the arguments of `generate`; raises ValueError if the model cannot follow them."""
        positions = self.config["max_target_positions"]
        options: dict[str, Any] = {"max_new_tokens": positions // 2}
        if temperature >= TEMPERATURE_MIN:
            options["temperature"] = temperature
        if getattr(module.generation_config, "is_multilingual", False) and language:
            options["language"] = language
        elif language not in ("", "en", "english"):
            raise ValueError("language must be en, because the model transcribes only English")
        if prompt.strip():
            tokens = self.processor.get_prompt_ids(prompt, return_tensors="pt")
            longest = positions // 2 - PREFIX_TOKENS
            if len(tokens) > longest:
                # As in Whisper, a long prompt keeps its marker token and its end.
                tokens = tokens[[0, *range(1 - longest, 0)]]
            options["prompt_ids"] = tokens.to(module.device)
        return options

    def _sound(self, medium: Any) -> Any:
        hear = self.processor.feature_extractor
        return sound(medium, hear.sampling_rate, hear.chunk_length)

    def _labels(self, texts: Sequence[str]) -> Any:
        tokenizer = self.processor.tokenizer
        if tokenizer.language != (language := self.config.get(LANGUAGE)):
            tokenizer.set_prefix_tokens(language=language, task="transcribe")
        # Whisper's transcripts start with a space, and the model prepends the first token itself.
        return _asked(tokenizer([f" {each}" for each in texts], padding=True, return_tensors="pt"))[
            :, 1:
        ]


def _asked(tokens: Any) -> Any:
    return tokens["input_ids"].masked_fill(tokens["attention_mask"] == 0, IGNORE_INDEX)
