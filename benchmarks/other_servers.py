"""Compare `shoal serve` with other inference servers: python -m benchmarks.other_servers DIRECTORY

Exports the model of a node or checkpoint and asks ten questions with greedy decoding: in `shoal
serve` and, if installed, in llama.cpp's `llama-server` and in Ollama, which uses the Modelfile.
Prints one JSON line per question with every answer, then the number of questions on which all
agree. Exits with 1 unless they agree on all.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from shoal.node.common.free_ports import free_ports

QUESTIONS = (
    "What do you sell?",
    "Is my dog welcome in the shop?",
    "When do you open on Saturdays?",
    "Can I pay by card?",
    "What is the capital of France?",
    "Name three colours.",
    "Write a sentence about the sea.",
    "How many days has a week?",
    "Who are you?",
    "Say goodbye in Spanish: ¿cómo se dice?",
)
TOKENS_MAX = 60
START_S = 300


class Server:
    """A client of an OpenAI-compatible server."""

    def __init__(self, url: str, model: str) -> None:
        self._client = httpx.Client(base_url=url, timeout=600, trust_env=False)
        self._model = model

    def answer(self, question: str) -> str:
        """Return the greedy answer to a question."""
        request = {
            "model": self._model,
            "messages": [{"role": "user", "content": question}],
            "max_tokens": TOKENS_MAX,
            "temperature": 0,
        }
        response = self._client.post("/v1/chat/completions", json=request)
        if response.is_error:
            return f"ERROR {response.status_code}: {response.text}"
        return str(response.json()["choices"][0]["message"]["content"])


@contextmanager
def _running(
    ready: str, log: Path, *command: str | Path, environment: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Run a server for the duration of the block, which begins once the URL `ready` responds."""
    with log.open("wb") as file:
        process = subprocess.Popen(
            [*map(str, command)],
            stdout=file,
            stderr=file,
            env={**os.environ, **(environment or {})},
        )
    try:
        until = time.monotonic() + START_S
        while not _answers(ready):
            if process.poll() is not None or time.monotonic() > until:
                raise SystemExit(f"{command[0]} does not answer: {log.read_text()[-500:]}")
            time.sleep(0.2)
        yield
    finally:
        process.terminate()
        process.wait(60)


def _answers(url: str) -> bool:
    try:
        return httpx.get(url, trust_env=False).is_success
    except httpx.TransportError:
        return False


@contextmanager
def servers(directory: Path, place: Path) -> Iterator[dict[str, Server]]:
    """Start all installed servers and yield them by name. `place` is an empty directory.

    Each uses one thread, because several would wait for each other on a busy machine.
    """
    shoal = (sys.executable, "-m", "shoal.node")
    file = place / "model.gguf"
    subprocess.run([*shoal, "export", directory, "--gguf", file], check=True, stdout=sys.stderr)
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
    found: dict[str, Server] = {}
    with ExitStack() as started:

        def start(url: str, path: str, *command: str | Path, **environment: str) -> None:
            log = place / f"{len(found)}.log"
            running = _running(f"{url}{path}", log, *command, environment=environment)
            started.enter_context(running)

        address = urls[0].removeprefix("http://")
        start(urls[0], "/health", *shoal, "serve", directory, "--listen", address)
        found["shoal serve"] = Server(urls[0], "shoal")
        if program := shutil.which("llama-server"):
            port = urls[1].rpartition(":")[2]
            how = ("--port", port, "--threads", "1")
            start(urls[1], "/health", program, "--jinja", "-m", file, *how)
            found["llama.cpp"] = Server(urls[1], "model")
        if program := shutil.which("ollama"):
            own = {
                "OLLAMA_HOST": urls[2],
                "OLLAMA_MODELS": str(place / "ollama"),
                "HOME": str(place),
            }
            start(urls[2], "/api/version", program, "serve", **own)
            with (place / "Modelfile").open("a") as modelfile:
                modelfile.write("PARAMETER num_thread 1\n")
            create = [program, "create", "tuned", "-f", str(place / "Modelfile")]
            subprocess.run(create, check=True, env={**os.environ, **own}, stdout=sys.stderr)
            found["Ollama"] = Server(urls[2], "tuned")
        yield found


def compare(directory: Path, questions: Sequence[str]) -> Iterator[dict[str, str]]:
    """Yield every server's answer to each question."""
    with (
        tempfile.TemporaryDirectory(prefix="shoal-") as place,
        servers(directory, Path(place)) as found,
    ):
        for question in questions:
            yield {name: server.answer(question) for name, server in found.items()}


def main() -> int:
    """Ask, and compare."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="a node directory or a checkpoint")
    directory = parser.parse_args().directory
    alike = 0
    for question, answers in zip(QUESTIONS, compare(directory, QUESTIONS), strict=True):
        alike += len(set(answers.values())) == 1
        print(json.dumps({"question": question, **answers}, ensure_ascii=False), flush=True)
    print(json.dumps({"servers": [*answers], "alike": alike, "questions": len(QUESTIONS)}))
    return 0 if alike == len(QUESTIONS) and len(answers) > 1 else 1


if __name__ == "__main__":
    sys.exit(main())
