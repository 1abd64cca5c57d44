"""A secure job on a large mixture of experts with random weights, for large_model.py.

One site proposes the job, trains the base in 4 bits and exports the merged model. The two other
sites are programs that send small random updates, so that one machine has the memory for all.
"""

import asyncio
import json
import math
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import save_file

import shoal
from benchmarks.federated.processes import Process
from shoal.node.common.free_ports import free_ports
from shoal.node.telemetry.status_client import fetch_status
from shoal.training.lm.build import outline
from shoal.training.lm.tokenizer import ByteTokenizer
from shoal.training.weight_names import INDEX

GIB = 1 << 30
POLL_S, RUN_MAX_S = 0.25, 3600
# The seconds between two questions about the job, which cost more than a sample of the memory.
STATE_S = 10
# The widths of Qwen3-30B-A3B. Smaller models than FULL_WIDTH_FROM are narrower.
HIDDEN, EXPERT_WIDTH, EXPERTS, VOCABULARY, FULL_WIDTH_FROM = 2048, 768, 128, 151_936, 8e9
# Each tensor is cut from so many random values.
POOL_VALUES = 1 << 24
EXAMPLES, JOB = 12, "large"
LIGHT_SITE = """
import sys
import numpy as np
import shoal

random = np.random.default_rng()
with shoal.join_training(sys.argv[1], dataset_size=100) as mesh:
    while not mesh.done:
        weights = mesh.receive()
        changed = {name: it + random.normal(0, 1e-4, it.shape) for name, it in weights.items()}
        if not mesh.done:
            mesh.send({name: it.astype("f4") for name, it in changed.items()}, steps=mesh.steps)
"""


def shapes_of(config: Any) -> dict[str, tuple[int, ...]]:
    """Return the tensors in a model's files, where each expert has its own."""
    from transformers.core_model_loading import revert_weight_conversion

    model: Any = outline(json.loads(config.to_json_string()))
    tensors = revert_weight_conversion(model, model.state_dict())
    return {name: tuple(each.shape) for name, each in tensors.items()}


def config_for(parameters: float) -> Any:
    """Return a configuration with at least so many parameters."""
    share = min(1.0, math.sqrt(parameters / FULL_WIDTH_FROM))
    hidden, width = (64 * math.ceil(each * share / 64) for each in (HIDDEN, EXPERT_WIDTH))
    vocabulary = round(VOCABULARY * share)
    layers = math.ceil((parameters - 2 * vocabulary * hidden) / (3 * EXPERTS * width * hidden))
    return transformers.AutoConfig.for_model(
        "qwen3_moe", architectures=["Qwen3MoeForCausalLM"], dtype="bfloat16",
        vocab_size=vocabulary, hidden_size=hidden, num_hidden_layers=max(1, layers),
        num_attention_heads=hidden // 64, num_key_value_heads=max(1, hidden // 512), head_dim=128,
        moe_intermediate_size=width, num_experts=EXPERTS, num_experts_per_tok=2,
        bos_token_id=0, eos_token_id=0,
    )  # fmt: skip


def write_base(directory: Path, parameters: float) -> int:
    """Write a model in bfloat16, with a file for each layer. Returns its number of parameters.

    The model of an earlier run in the same directory is kept, if it has the same tensors.
    """
    config = config_for(parameters)
    shapes = shapes_of(config)
    size = sum(map(math.prod, shapes.values()))
    files = {name: "-".join(name.split(".")[:3]) + ".safetensors" for name in shapes}
    index = json.dumps({"metadata": {"total_parameters": size}, "weight_map": files})
    if (directory / INDEX).is_file() and (directory / INDEX).read_text() == index:
        return size
    config.save_pretrained(directory)
    ByteTokenizer().save(directory)
    torch.manual_seed(0)
    pool = (0.02 * torch.randn(POOL_VALUES)).bfloat16()

    def values(shape: tuple[int, ...]) -> torch.Tensor:
        if len(shape) == 1:
            return torch.ones(shape, dtype=torch.bfloat16)
        tensor = torch.empty(shape, dtype=torch.bfloat16)
        for piece in torch.split(tensor.view(-1), POOL_VALUES // 2):
            first = int(torch.randint(POOL_VALUES // 2, ()))
            piece.copy_(pool[first : first + len(piece)])
        return tensor

    for file in dict.fromkeys(files.values()):
        own = (name for name in shapes if files[name] == file)
        save_file({name: values(shapes[name]) for name in own}, directory / file, {"format": "pt"})
    (directory / INDEX).write_text(index)
    return size


def report(stage: str, **values: Any) -> None:
    """Print one line of results."""
    print(json.dumps({"stage": stage, **values}), flush=True)


def watch(processes: list[Process], until: Callable[[], object]) -> None:
    """Sample the memory of commands until a condition holds."""
    deadline = time.monotonic() + RUN_MAX_S
    while not until():
        for each in processes:
            each.is_running()
            each.check()
        if time.monotonic() > deadline:
            raise SystemExit(f"the benchmark did not end within {RUN_MAX_S} s")
        time.sleep(POLL_S)


def command(folder: Path, stage: str, *words: object) -> Process:
    """Run a command to its end, and report its cost."""
    process, began = Process(folder / f"{stage}.log", *words), time.monotonic()
    try:
        watch([process], lambda: not process.is_running())
    finally:
        process.stop()
    process.check()
    seconds, peak = round(time.monotonic() - began), round(process.peak_bytes / GIB, 2)
    report(stage, seconds=seconds, cpu_s=round(process.cpu_s), peak_gib=peak)
    return process


def create_sites(folder: Path) -> list[shoal.Jobs]:
    """Create three nodes, each with the dataset `notes`."""
    words = ("init", folder / "mesh", "--no-model", "--nodes", 3, "--host", "127.0.0.1")
    settings = ("--set", "train.threads=1", "--set", "train.nice=0")
    command(folder, "init", *words, "--port", free_ports(3)[0], *settings)
    (program := folder / "light_site.py").write_text(LIGHT_SITE)
    rows = ({"prompt": f"Code {n}?", "completion": f"{n * 379 % 1000}"} for n in range(EXAMPLES))
    (data := folder / "notes.jsonl").write_text("".join(json.dumps(it) + "\n" for it in rows))
    sites = [shoal.Jobs(folder / "mesh" / f"node{n}", notify=lambda note: None) for n in range(3)]
    for each in sites:
        each.add_dataset("notes", data, command=[sys.executable, str(program), "{node}"])
    return sites


def answers(directory: Path) -> bool:
    """Whether a node has started."""
    try:
        return bool(asyncio.run(fetch_status(str(directory))))
    except shoal.UserError:
        return False


def has_accepted(site: shoal.Jobs) -> bool:
    """Accept the job as a light site, if it has arrived."""
    try:
        site.accept(JOB, settings={"train.program": True})
    except shoal.UserError as error:
        if "knows no job" not in str(error) and "not arrived" not in str(error):
            raise
        return False
    return True


def train(folder: Path, sites: list[shoal.Jobs]) -> Process:
    """Run the nodes, and the job from its proposal to its end. Returns the first node."""
    directories = [each.site.directory for each in sites]
    nodes = [Process(folder / f"{each.name}.log", "run", each) for each in directories]
    asked = 0.0

    def has_finished() -> bool:
        nonlocal asked
        if time.monotonic() - asked < STATE_S:
            return False
        asked, facts = time.monotonic(), sites[0].show(JOB)
        if facts["state"] in ("failed", "stopped"):
            raise SystemExit(f"the job has {facts['state']}: {facts['detail']}")
        return bool(facts["state"] == "finished")

    try:
        watch(nodes, lambda: all(map(answers, directories)))
        command(
            folder, "propose", "job", "propose", directories[0], JOB, "--dataset", "notes",
            "--model", folder / "base", "--lora", "--strategy", "fedavg", "--rounds", 1,
            "--set", "train.base_bits=4", "--set", "mesh.local_steps=2",
        )  # fmt: skip
        began = time.monotonic()
        for site in sites[1:]:
            watch(nodes, partial(has_accepted, site))
        watch(nodes[:1], has_finished)
    finally:
        for each in nodes:
            each.stop()
    facts = sites[0].show(JOB)
    report(
        "job",
        seconds=round(time.monotonic() - began),
        cpu_s=round(nodes[0].cpu_s),
        secure_aggregation=facts["secure_aggregation"],
        summary=facts["outcome"].get("summary"),
    )
    return nodes[0]


def measure(folder: Path, parameters: float) -> bool:
    """Run all stages in `folder`, and return whether the memory is within its targets."""
    size = write_base(folder / "base", parameters)
    report("base", parameters=size)
    first, *_ = sites = create_sites(folder)
    peak, allowed = train(folder, sites).peak_bytes, size + 3 * GIB
    checked = first.site.data_check(first.site.job(JOB))
    assert checked is not None, "a proposer has checked its own data"
    error = checked.memory_bytes / peak - 1
    report(
        "site",
        peak_gib=round(peak / GIB, 2),
        allowed_gib=round(allowed / GIB, 2),
        estimate_gib=round(checked.memory_bytes / GIB, 2),
        estimate_error=round(error, 3),
    )
    words = ("export", first.site.directory, "--job", JOB, "--transformers", folder / "merged")
    export = command(folder, "export", *words)
    return peak <= allowed and abs(error) <= 0.15 and export.peak_bytes <= 4 * GIB
