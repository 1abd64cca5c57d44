"""Cost and accuracy of `shoal export`: python -m benchmarks.export CHECKPOINT TEXT_FILE

Prints one JSON line per precision: the export time and file size; how many of 200 greedy tokens
from llama.cpp match Transformers; the loss on the text in nats per token, and its increase over the
f32 file with the standard error of the mean difference; and the Kullback-Leibler divergence from
the f32 file's predictions.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import torch
from torch.nn.functional import cross_entropy

from shoal.serving.export.gguf_file import export
from shoal.serving.export.gguf_writer import PRECISIONS
from shoal.serving.llama_process import LlamaProcess
from shoal.serving.open_model import open_model
from shoal.training.lm.model import LanguageModel

GREEDY_TOKENS = 200
PROMPT_TOKENS = 20
# The text is evaluated in pieces of this many tokens, spread over the file.
PIECE_TOKENS = 256


def greedy(model: LanguageModel, prompt: list[int]) -> list[int]:
    """Return the greedy continuation according to Transformers."""
    module: Any = model.module
    tokens = torch.tensor([prompt])
    how: Any = {"max_new_tokens": GREEDY_TOKENS, "min_new_tokens": GREEDY_TOKENS}
    written = module.generate(
        tokens, attention_mask=torch.ones_like(tokens), do_sample=False, pad_token_id=0, **how
    )
    found: list[int] = written[0, len(prompt) :].tolist()
    return found


def same_greedy_tokens(file: Path, prompt: list[int], expected: list[int]) -> int:
    """Return how many tokens llama.cpp generates before it first differs."""
    process = LlamaProcess(file, context_tokens=len(prompt) + GREEDY_TOKENS)
    how = {"temperature": 0, "ignore_eos": True, "return_tokens": True}
    with _client(process.socket) as client:
        request = {"prompt": prompt, "n_predict": GREEDY_TOKENS, **how}
        answer = client.post("/completion", json=request)
    process.close()
    pairs = zip(answer.json()["tokens"], expected, strict=True)
    return next((at for at, (one, other) in enumerate(pairs) if one != other), len(expected))


class Predictions:
    """The next-token distributions of llama.cpp for each piece of text.

    llama.cpp returns probabilities for only one token per request, but the last hidden states of a
    whole text. The output projection is therefore computed here, with the same rounding.
    """

    def __init__(self, file: Path, pieces: Sequence[list[int]]) -> None:
        from gguf import GGMLQuantizationType, GGUFReader
        from gguf.quants import dequantize, quantize

        tensors = {tensor.name: tensor for tensor in GGUFReader(file).tensors}
        output = tensors.get("output.weight") or tensors["token_embd.weight"]
        self._output = torch.tensor(dequantize(output.data, output.tensor_type))
        self._states = _hidden_states(file, pieces)
        if output.tensor_type != GGMLQuantizationType.F32:
            exact = output.tensor_type in (GGMLQuantizationType.F16, GGMLQuantizationType.BF16)
            rounding = output.tensor_type if exact else GGMLQuantizationType.Q8_0
            self._states = [dequantize(quantize(each, rounding), rounding) for each in self._states]

    def of(self, piece: int) -> torch.Tensor:
        """Log-probabilities after each token of a piece but the last: [tokens - 1, vocabulary]."""
        return (torch.from_numpy(self._states[piece][:-1]) @ self._output.T).log_softmax(dim=-1)


def _hidden_states(file: Path, pieces: Sequence[list[int]]) -> list[np.ndarray[Any, Any]]:
    import xllamacpp

    params = xllamacpp.CommonParams()
    with tempfile.TemporaryDirectory() as place:
        params.model.path, params.hostnames = str(file), [f"{place}/llama.sock"]
        params.n_ctx = params.n_batch = params.n_ubatch = PIECE_TOKENS
        params.embedding, params.embd_normalize = True, -1
        params.pooling_type = xllamacpp.llama_pooling_type.LLAMA_POOLING_TYPE_NONE
        params.cpuparams.n_threads = params.cpuparams_batch.n_threads = 1
        params.n_parallel, params.warmup, params.ui, params.verbosity = 1, False, False, -1
        server = xllamacpp.Server(params)
        with _client(params.hostnames[0]) as client:
            answers = [client.post("/embedding", json={"content": piece}) for piece in pieces]
        del server
    return [np.array(each.json()[0]["embedding"], np.float32) for each in answers]


def _client(socket: str) -> httpx.Client:
    transport = httpx.HTTPTransport(uds=socket)
    return httpx.Client(transport=transport, base_url="http://llama.cpp", timeout=600)


def compare(
    found: Predictions, exact: Predictions, pieces: Sequence[list[int]]
) -> dict[str, float]:
    """The loss of the text, and how far the predictions are from the exact ones."""
    losses, more, divergences = [], [], []
    for number, piece in enumerate(pieces):
        predicted, reference, following = (
            found.of(number),
            exact.of(number),
            torch.tensor(piece[1:]),
        )
        losses.append(cross_entropy(predicted, following, reduction="none"))
        more.append(losses[-1] - cross_entropy(reference, following, reduction="none"))
        divergences.append((reference.exp() * (reference - predicted)).sum(dim=-1))
    difference = torch.cat(more)
    return {
        "loss": round(float(torch.cat(losses).mean()), 4),
        "more_than_f32": round(float(difference.mean()), 5),
        "standard_error": round(float(difference.std()) / len(difference) ** 0.5, 5),
        "divergence": round(float(torch.cat(divergences).mean()), 5),
    }


def main() -> None:
    """Print a line for each precision."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("checkpoint", type=Path)
    parser.add_argument("text", type=Path)
    parser.add_argument("--tokens", type=int, default=8192)
    options = parser.parse_args()
    # More threads would wait for each other on a loaded machine.
    torch.set_num_threads(1)
    model, tokenizer = open_model(options.checkpoint)
    model.module.eval()
    tokens = [int(each) for each in tokenizer.encode(options.text.read_text(encoding="utf-8"))]
    count = min(options.tokens, len(tokens)) // PIECE_TOKENS
    starts = [len(tokens) * number // count for number in range(count)]
    pieces = [tokens[start : start + PIECE_TOKENS] for start in starts]
    prompt = tokens[:PROMPT_TOKENS]
    expected = greedy(model, prompt)
    exact: Predictions | None = None
    for precision in PRECISIONS:
        with tempfile.TemporaryDirectory() as place:
            file, began = Path(place) / "model.gguf", time.perf_counter()
            export(options.checkpoint, file, precision, base=None)
            seconds = time.perf_counter() - began
            found = Predictions(file, pieces)
            exact = exact or found
            line = {
                "benchmark": "export",
                "precision": precision,
                "seconds": round(seconds, 1),
                "bytes": file.stat().st_size,
                "same_greedy_tokens": same_greedy_tokens(file, prompt, expected),
                "tokens": sum(len(piece) - 1 for piece in pieces),
                **compare(found, exact, pieces),
            }
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
