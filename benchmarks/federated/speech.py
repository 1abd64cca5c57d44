"""Speech recognition with plain transformers."""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from benchmarks.federated.datasets import Example
from benchmarks.federated.learner import Tensors
from benchmarks.federated.pretrained import Encoder
from shoal.training.data.media import sound

LANGUAGE = "fr"
# This bounds the errors of a transcript that repeats itself.
NEW_TOKENS = 64


class Speech(Encoder):
    """Whisper, of which the decoder's layers are trained. The metric is the word error rate."""

    auto_model, auto_processor = "AutoModelForSpeechSeq2Seq", "AutoProcessor"
    metric, suffix, scoring_batch = "WER", "", 8

    def build(self) -> Any:
        model = self.load(self.model).requires_grad_(False)
        model.get_decoder().layers.requires_grad_()
        model.get_decoder().layer_norm.requires_grad_()
        return model

    def labels_in(self, examples: Sequence[Example]) -> list[str]:
        return []

    def encode(self, examples: Sequence[Example]) -> list[Tensors]:
        extractor, tokenizer = self.processor.feature_extractor, self.processor.tokenizer
        tokenizer.set_prefix_tokens(language=LANGUAGE, task="transcribe")
        rate, encoded = extractor.sampling_rate, []
        for path, text, _ in examples:
            samples = sound(Path(path).read_bytes(), rate, extractor.chunk_length)
            features = extractor(samples, sampling_rate=rate, return_tensors="pt").input_features
            # The model prepends the first token itself.
            labels = torch.tensor(tokenizer(f" {text}").input_ids[1:])
            encoded.append({"input_features": features[0], "labels": labels})
        return encoded

    def judge(self, model: Any, batch: Tensors) -> torch.Tensor:
        from transformers.modeling_outputs import BaseModelOutput

        labels, output = batch["labels"], model(**batch)
        losses = cross_entropy(output.logits.transpose(1, 2), labels, reduction="none").sum(1)
        generated = model.generate(
            encoder_outputs=BaseModelOutput(output.encoder_last_hidden_state),
            language=LANGUAGE,
            task="transcribe",
            max_new_tokens=NEW_TOKENS,
        )
        references, transcripts = (
            self.processor.batch_decode(tokens, skip_special_tokens=True)
            for tokens in (labels.where(labels >= 0, model.config.eos_token_id), generated)
        )
        errors = torch.tensor([*map(word_errors, references, transcripts)])
        return torch.cat([errors, losses[:, None]], dim=1)

    def write(self, examples: Sequence[Example], path: Path) -> None:
        path.mkdir()
        for index, (audio, text, _) in enumerate(examples):
            shutil.copy(audio, path / f"{index}.wav")
            (path / f"{index}.txt").write_text(text, encoding="utf-8")

    def init_options(self) -> list[str]:
        return [*super().init_options(), "--language", LANGUAGE]

    def score_checkpoint(self, checkpoint: Path, examples: Sequence[Example]) -> np.ndarray:
        return self.score(self.load(checkpoint), self.encode(examples))


def word_errors(reference: str, transcript: str) -> tuple[int, int]:
    """Return the edit distance in words, and the length of the reference."""
    import jiwer
    from transformers.models.whisper.english_normalizer import BasicTextNormalizer

    normalize: Any = BasicTextNormalizer
    found = jiwer.process_words(*map(normalize(), (reference, transcript)))
    return found.substitutions + found.deletions + found.insertions, len(found.references[0])
