"""Two members fine-tune a large chat model on different parts of MedQuAD. Prints JSON lines.

    python -m benchmarks.large_model [--model hub:NAME] [--examples 80] [--epochs 2] [--data FOLDER]
    python -m benchmarks.large_model --parameters 10e9

Each member has the questions of one web site, with the start of their answers. After the run, the
best checkpoint is verified, scored against the base model on questions from other pages of each
site, and questioned through `shoal generate`, `shoal serve` and as a GGUF file. Each of these
stages prints its time and its peak resident memory. --data is as in public.py.

Exits with 1 unless the checkpoint has a lower loss than the base on both sites.

With --parameters, a mixture of experts with so many random parameters runs a secure job instead
(random_experts.py). That needs 4 bytes of disk a parameter. It exits with 1 unless the site takes
at most 1 byte of memory a parameter plus 3 GiB, the estimate is within 15%, and the export takes at
most 4 GiB.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx

from benchmarks import random_experts
from benchmarks.federated.datasets import Example, medquad
from benchmarks.federated.nodes import POLL_S, Mesh
from benchmarks.federated.pretrained import Chat
from benchmarks.federated.processes import Process, exit_on_signals
from benchmarks.federated.sources import fetch
from shoal.node.common.free_ports import free_ports
from shoal.node.settings.hub import local_model
from shoal.node.storage.checkpoint_dirs import chosen_checkpoint
from shoal.serving.llama_process import LlamaProcess

MODEL = "hub:HuggingFaceTB/SmolLM2-1.7B-Instruct"
SITES = ("6_NINDS_QA", "9_CDC_QA")
TEST_EXAMPLES = 20
ANSWER_TOKENS, CONTEXT_TOKENS = 48, 512
TIMEOUT_S = 900


def report(stage: str, process: Process, began: float, **values: Any) -> None:
    """Print the cost of a command and its results."""
    cost = {
        "seconds": round(time.monotonic() - began),
        "cpu_s": round(process.cpu_s),
        "peak_gib": round(process.peak_bytes / 2**30, 2),
    }
    print(json.dumps({"stage": stage, **cost, **values}), flush=True)


def command(log: Path, *words: object) -> Process:
    """Run a command to its end; ends the benchmark if it fails."""
    process = Process(log, *words)
    try:
        while process.is_running():
            time.sleep(POLL_S)
    finally:
        process.stop()
    process.check()
    return process


def train(folder: Path, model: str, epochs: float) -> Path:
    """Create the mesh and run both members to the end. Returns the first one's directory."""
    mesh, began = Mesh(folder, len(SITES)), time.monotonic()
    nodes = mesh.nodes
    init = command(
        folder / "init.log", "init", nodes[0].parent, "--nodes", len(nodes), "--lora",
        "--model", model, "--data", folder / "train{index}.jsonl", "--epochs", epochs,
        "--port", free_ports(len(nodes))[0], "--set", "train.threads=1",
    )  # fmt: skip
    report("init", init, began)
    began = time.monotonic()
    with mesh.stack:
        mesh.finish(members := [mesh.node(node, "run", node, "--until-done") for node in nodes])
    for site, member in zip(SITES, members, strict=True):
        status = mesh.status(member) or {}
        training = {key: status["training"][key] for key in ("steps", "tokens", "computing_share")}
        sent = sum(status["sent_bytes"].values())
        report("run", member, began, site=site, **training, sent_bytes=sent)
    return nodes[0]


def loss(name: str, model: Path, data: Path) -> float:
    """Score a model with `shoal evaluate`."""
    began, log = time.monotonic(), data.with_suffix(f".{name}.log")
    process = command(log, "evaluate", model, "--data", data, "--sequence", 128, "--json")
    # Warnings share the log with the result.
    output = "\n" + log.read_text()
    found, _ = json.JSONDecoder().raw_decode(output, output.index("\n{") + 1)
    value = float(found["metrics"]["loss"])
    values = {"model": name, "data": data.name, "tokens": found["count"], "loss": round(value, 4)}
    report("evaluate", process, began, **values)
    return value


def answers(client: httpx.Client, examples: Sequence[Example]) -> dict[str, str]:
    """Ask through the OpenAI API, and return the answers by question."""
    found = {}
    for messages, _, _ in examples:
        body = {"model": "shoal", "messages": messages, "max_tokens": ANSWER_TOKENS}
        reply = client.post("/v1/chat/completions", json=body | {"temperature": 0})
        choice = reply.raise_for_status().json()["choices"][0]
        found[messages[-1]["content"]] = choice["message"]["content"]
    return found


def generate(node: Path, folder: Path, example: Example) -> None:
    """Ask one question with `shoal generate`."""
    began, log = time.monotonic(), folder / "generate.log"
    words = ("--prompt", example[0][-1]["content"], "--tokens", ANSWER_TOKENS, "--temperature", 0)
    report("generate", command(log, "generate", node, *words), began, output=log.read_text())


def ask_server(node: Path, folder: Path, examples: Sequence[Example], *options: str) -> None:
    """Question the model through `shoal serve`, and then request log probabilities from torch."""
    address, began, found = f"127.0.0.1:{free_ports(1)[0]}", time.monotonic(), None
    server = Process(folder / "serve.log", "serve", node, "--listen", address, *options)
    try:
        with httpx.Client(base_url=f"http://{address}", timeout=TIMEOUT_S) as client:
            while found is None and server.is_running():
                time.sleep(POLL_S)
                with suppress(httpx.ConnectError):
                    found = answers(client, examples)
            server.is_running()
            server.check()
            report("serve", server, began, options=options, answers=found)
            body = {"model": "shoal", "prompt": "Hello", "max_tokens": 1, "logprobs": 1}
            client.post("/v1/completions", json=body).raise_for_status()
        server.is_running()
        report("logprobs", server, began, options=options)
    finally:
        server.stop()


def ask_gguf(checkpoint: Path, folder: Path, examples: Sequence[Example]) -> None:
    """Export the model, and question the file with llama.cpp's own server."""
    file, began = folder / "model.gguf", time.monotonic()
    words = ("export", checkpoint, "--gguf", file, "--quantize", "q8_0")
    export = command(folder / "export.log", *words)
    report("export", export, began, bytes=file.stat().st_size)
    llama = LlamaProcess(file, context_tokens=CONTEXT_TOKENS)
    try:
        transport = httpx.HTTPTransport(uds=llama.socket)
        with httpx.Client(
            transport=transport, base_url="http://llama", timeout=TIMEOUT_S
        ) as client:
            print(json.dumps({"stage": "gguf", "answers": answers(client, examples)}), flush=True)
    finally:
        llama.close()


def measure(folder: Path, options: argparse.Namespace) -> bool:
    """Run all stages in `folder`, and return whether the loss fell on both sites."""
    data = medquad(fetch("medquad", options.data, folder), options.examples, 0, TEST_EXAMPLES)
    write = Chat(options.model, epochs=options.epochs, batch=1).write
    tests = [[each for each in data.test if each.group == site] for site in SITES]
    for index, (site, test) in enumerate(zip(SITES, tests, strict=True)):
        write([each for each in data.owned if each.group == site], folder / f"train{index}.jsonl")
        write(test, folder / f"{site}.jsonl")
    node = train(folder, options.model, options.epochs)
    checkpoint, began = chosen_checkpoint(node), time.monotonic()
    verify = command(folder / "verify.log", "verify", checkpoint)
    report("verify", verify, began, height=int(checkpoint.name))
    base = local_model(Path(options.model)) or Path(options.model)
    files = [folder / f"{site}.jsonl" for site in SITES]
    is_better = [loss("mesh", checkpoint, each) < loss("base", base, each) for each in files]
    questions = [test[0] for test in tests]
    generate(node, folder, questions[0])
    ask_server(node, folder, questions)
    ask_server(node, folder, questions, "--quantize", "q8_0")
    ask_gguf(checkpoint, folder, questions)
    return all(is_better)


def main() -> int:
    """See the top of this file."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default=MODEL, help="a directory or hub:NAME")
    parser.add_argument("--examples", type=int, default=80, help="of each member")
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="read MedQuAD from here")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="a new folder for all files")
    parser.add_argument("--parameters", type=float, help="of a random mixture of experts")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.keep or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        if options.parameters:
            return int(not random_experts.measure(folder, options.parameters))
        return int(not measure(folder, options))


if __name__ == "__main__":
    exit_on_signals()
    sys.exit(main())
