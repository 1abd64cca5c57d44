"""Latency and throughput of `shoal serve`: python -m benchmarks.serving [--checkpoint DIR]

Prints JSON lines. A mesh trains the demo's model on this machine, one process per node, while
another process serves its checkpoints to OpenAI's client. The first lines are latencies in
milliseconds during and after training, with one client and with two: the time to the first token
for a new prompt and for one with a cached prefix, and the time between tokens. The last lines are
tokens per second on one thread with several concurrent clients, also as a fraction of llama.cpp's
own speed. With --checkpoint, only those last lines are printed, for that checkpoint.
"""

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import openai

from shoal.cli.demo.processes import start_node, stop_nodes
from shoal.node.common.free_ports import free_ports
from shoal.node.creation.create import create_mesh
from shoal.node.creation.request import MeshRequest
from shoal.node.settings.presets import Preset
from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.serving.export.gguf_file import export
from shoal.serving.llama_process import LlamaProcess
from shoal.training.lm.tokenizer import load_tokenizer

PROMPT_TOKENS = 200
ANSWER_TOKENS = 32
REPEATS = 15
CONTEXT_TOKENS = 16 * 512
TURNS = 3


async def ask(client: openai.AsyncOpenAI, prompt: str) -> tuple[float, float]:
    """Return the milliseconds to the first token, and between the following ones."""
    started = time.perf_counter()
    stream = await client.completions.create(
        model="shoal", prompt=prompt, max_tokens=ANSWER_TOKENS, temperature=1, stream=True
    )
    arrived = [time.perf_counter() async for _ in stream]
    between = (arrived[-1] - arrived[0]) / max(1, len(arrived) - 1)
    return 1e3 * (arrived[0] - started), 1e3 * between


def prompt_of(number: int, same: bool) -> str:
    """Return a prompt of one token per byte. With `same`, only its end differs from others."""
    text = "import asyncio, then await what it promises. " * 5
    return f"{'' if same else number:05}{text}"[: PROMPT_TOKENS - 5] + f"{number:05}"


async def measure(url: str, *, training: int) -> None:
    """Ask, and print a line for each number of clients."""
    http = openai.DefaultAsyncHttpxClient(trust_env=False)
    async with openai.AsyncOpenAI(base_url=url, api_key="none", http_client=http) as client:
        await ask(client, prompt_of(0, same=True))
        for clients in (1, 2):
            line: dict[str, Any] = {
                "benchmark": "serving",
                "nodes_training": training,
                "clients": clients,
                "prompt_tokens": PROMPT_TOKENS,
            }
            gaps: list[float] = []
            for name, same in (("first_token", False), ("first_token_reused", True)):
                firsts: list[float] = []
                for number in range(REPEATS):
                    prompts = [prompt_of(number * 10 + each, same) for each in range(clients)]
                    for first, gap in await asyncio.gather(*(ask(client, p) for p in prompts)):
                        firsts.append(first)
                        gaps.append(gap)
                line[f"{name}_p50_ms"] = round(statistics.median(firsts), 1)
                line[f"{name}_max_ms"] = round(max(firsts), 1)
            line["between_tokens_p50_ms"] = round(statistics.median(gaps), 2)
            print(json.dumps(line), flush=True)


async def tokens_per_second(write: Callable[[int], Awaitable[int]], clients: int) -> float:
    """`write` generates a text from a seed and returns its token count."""
    began = time.perf_counter()
    counts = await asyncio.gather(*(write(number) for number in range(clients)))
    assert all(counts), "everybody is answered"
    return round(sum(counts) / (time.perf_counter() - began), 1)


async def throughput(
    url: str, checkpoint: Path, place: Path, *, tokens: int, at_once: list[int]
) -> None:
    """Compare `shoal serve` with plain llama.cpp, alternating. `tokens` is per request."""
    file = place / "model.gguf"
    export(checkpoint, file, "f32", base=None)
    bare = LlamaProcess(file, context_tokens=CONTEXT_TOKENS, texts=16)
    transport = httpx.AsyncHTTPTransport(
        uds=bare.socket, limits=httpx.Limits(max_connections=16, max_keepalive_connections=0)
    )
    tokenizer = load_tokenizer(checkpoint)
    async with (
        httpx.AsyncClient(base_url=url, timeout=600, trust_env=False) as ours,
        httpx.AsyncClient(transport=transport, base_url="http://bare", timeout=600) as theirs,
    ):

        async def by_shoal(number: int) -> int:
            request = {"prompt": f"{number:05} def", "max_tokens": tokens, "seed": number}
            found = (await ours.post("/completions", json=request)).json()
            return int(found["usage"]["completion_tokens"])

        async def by_llama(number: int) -> int:
            prompt = [int(token) for token in tokenizer.encode(f"{number:05} def")]
            request = {"prompt": prompt, "n_predict": tokens, "seed": number}
            sampling = {"temperature": 1, "top_k": 0, "top_p": 1, "min_p": 0}
            found = (await theirs.post("/completion", json={**request, **sampling})).json()
            return int(found["tokens_predicted"])

        await asyncio.gather(by_shoal(0), by_llama(0))
        for clients in at_once:
            ratios, speeds = [], []
            for _ in range(TURNS):
                speeds.append(await tokens_per_second(by_shoal, clients))
                ratios.append(speeds[-1] / await tokens_per_second(by_llama, clients))
            line = {
                "benchmark": "serving",
                "clients": clients,
                "tokens_per_second": statistics.median(speeds),
                "of_llama_cpp_alone": round(statistics.median(ratios), 2),
            }
            print(json.dumps(line), flush=True)
    bare.close()


@contextmanager
def served(directory: Path) -> Iterator[str]:
    """The URL of a `shoal serve` that runs until the end of the block."""
    words = ["-m", "shoal.node", "serve", str(directory), "--listen", "127.0.0.1:0"]
    with subprocess.Popen([sys.executable, *words], stderr=subprocess.PIPE, text=True) as serve:
        assert serve.stderr is not None
        try:
            yield json.loads(serve.stderr.readline())["url"]
        finally:
            serve.terminate()


def main() -> None:
    """Serve a training mesh's checkpoints, and measure during and after training."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--nodes", type=int, default=1, help="number of nodes that train meanwhile")
    parser.add_argument(
        "--checkpoint", type=Path, help="only measure the throughput for this checkpoint"
    )
    parser.add_argument("--tokens", type=int, default=200, help="tokens per request for throughput")
    parser.add_argument(
        "--clients",
        type=int,
        nargs="+",
        default=[1, 8, 40],
        help="concurrent clients for throughput",
    )
    options = parser.parse_args()
    extent = {"tokens": options.tokens, "at_once": options.clients}
    if options.checkpoint is not None:
        with tempfile.TemporaryDirectory() as place, served(options.checkpoint) as url:
            asyncio.run(throughput(url, options.checkpoint, Path(place), **extent))
        return
    nodes: int = options.nodes
    with tempfile.TemporaryDirectory() as place:
        preset = Preset({"local_steps": 4, "rounds_per_checkpoint": 4})
        request = MeshRequest(
            Path(place), nodes, "127.0.0.1", ports=free_ports(nodes), preset=preset
        )
        create_mesh(request)
        directories = request.directories
        try:
            for directory in directories:
                start_node(directory, address="", max_rounds=0)
            while not checkpoint_directories(directories[0]):
                time.sleep(0.5)
            with served(directories[0]) as url:
                asyncio.run(measure(url, training=nodes))
                stop_nodes(directories)
                asyncio.run(measure(url, training=0))
                newest = newest_checkpoint(directories[0])
                asyncio.run(throughput(url, newest, Path(place), **extent))
        finally:
            stop_nodes(directories)


if __name__ == "__main__":
    main()
