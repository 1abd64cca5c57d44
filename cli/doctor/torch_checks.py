"""Check that torch loads and that the configured device exists (`shoal doctor`)."""

import json
import os
import re
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.cli.doctor.findings import Finding, fine, not_checked, problem, warning
from shoal.cli.doctor.machine_checks import INSTALL
from shoal.node.common.memory import TRAINING_BYTES

# A lower bound for a batch's activations, on top of weights, gradients and optimiser state.
_ACTIVATIONS_BYTES = 256 << 20


@dataclass(frozen=True, slots=True)
class TorchFacts:
    """What importing torch revealed.

    - `error`: why the import failed. `slow`: whether it timed out.
    - `cuda`: the CUDA version of the build, or "". `rocm`: likewise for ROCm.
    - `gpus`: the name and memory of each usable GPU. `kind`: their device type.
    - `too_old`: the indices of further GPUs, for which torch has no kernels.
    - `nvidia`: whether the machine has an NVIDIA device. `driver`: its driver version, if known.
    """

    version: str = ""
    cuda: str = ""
    gpus: tuple[tuple[str, int], ...] = ()
    error: str = ""
    slow: bool = False
    nvidia: bool = False
    driver: str = ""
    rocm: str = ""
    kind: str = "cuda"
    too_old: tuple[int, ...] = ()


def torch_facts(timeout_s: float) -> TorchFacts:
    """Load torch in a process that is killed after timeout_s; blocks."""
    nvidia, driver = nvidia_device(), nvidia_driver()
    try:
        done = subprocess.run(
            [sys.executable, "-m", "shoal.cli.doctor.torch_probe"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return TorchFacts(slow=True, nvidia=nvidia, driver=driver)
    # torch may print warnings before the result.
    last = done.stdout.splitlines()[-1:]
    try:
        return facts_of(json.loads(b"".join(last)), nvidia=nvidia, driver=driver)
    except ValueError, KeyError, TypeError:
        code = done.returncode
        died = f"signal {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"
        error = f"the process that imported it exited with {died}"
        return TorchFacts(error=error, nvidia=nvidia, driver=driver)


def facts_of(answer: dict[str, Any], *, nvidia: bool, driver: str) -> TorchFacts:
    """Convert the answer of torch_probe.py."""
    if "error" in answer:
        return TorchFacts(error=str(answer["error"]), nvidia=nvidia, driver=driver)
    return TorchFacts(
        **{name: answer[name] for name in ("version", "cuda", "rocm", "kind")},
        gpus=tuple((str(each["name"]), int(each["bytes"])) for each in answer["gpus"]),
        too_old=tuple(answer["too_old"]),
        nvidia=nvidia,
        driver=driver,
    )


def nvidia_device() -> bool:
    """Whether there is an NVIDIA GPU, judging by device files (/dev/dxg: WSL)."""
    return any(os.path.exists(path) for path in ("/dev/nvidiactl", "/dev/nvidia0", "/dev/dxg"))


def nvidia_driver(path: Path = Path("/proc/driver/nvidia/version")) -> str:
    """The version of the NVIDIA driver; "" if unknown."""
    try:
        found = re.search(r"(?:Kernel Module|for x86_64)\s+([\d.]+)", path.read_text())
    except OSError:
        return ""
    return found[1] if found else ""


def judge_torch(facts: TorchFacts) -> Finding:
    """Whether torch loads; a node needs it even if it does not train."""
    if facts.slow:
        return warning(
            "torch",
            "loading torch timed out",
            "try again; a slow or busy disk delays every start of the node",
        )
    if facts.error:
        return problem("torch", f"torch cannot be imported: {facts.error}", INSTALL)
    build = f"CUDA {facts.cuda}" if facts.cuda else f"ROCm {facts.rocm}" if facts.rocm else ""
    return fine("torch", f"{facts.version}, {build or (facts.kind if facts.gpus else 'CPU only')}")


def judge_device(facts: TorchFacts, device: str, parameters: int, *, trains: bool) -> Finding:
    """Whether `train.device` can be used for training."""
    if not trains:
        return not_checked("device", "this node does not train (train.enabled = false)")
    if facts.error or facts.slow:
        return not_checked("device", "torch could not be imported")
    if device == "cpu":
        return fine("device", "cpu")
    kind, _, number = (facts.kind if device == "auto" else device).partition(":")
    index, count = int(number or 0), len(facts.gpus) + len(facts.too_old)
    if not count and kind == "cuda":
        is_missed = device != "auto" or facts.nvidia
        return _no_gpu(facts, device) if is_missed else fine("device", "cpu (auto)")
    if kind != facts.kind:
        return problem(
            "device",
            f"train.device is {device}, but torch {facts.version} finds no such device",
            'set device = "auto" under [train]',
        )
    if index >= count:
        return problem(
            "device",
            f"train.device is {device}, but the last GPU is {kind}:{count - 1}",
            f'set device to "{kind}:{count - 1}" or "auto" under [train]',
        )
    if index in facts.too_old:
        return (warning if device == "auto" else problem)(
            "device",
            f"this build of torch has no kernels for {kind}:{index}, so the node cannot use it",
            "install a build of torch for an older CUDA version: see pytorch.org/get-started",
        )
    name, size = facts.gpus[index - sum(each < index for each in facts.too_old)]
    needed = TRAINING_BYTES * parameters + _ACTIVATIONS_BYTES
    if size < needed:
        return problem(
            "device",
            f"{name} has {size / (1 << 30):.1f} GiB of memory, but the model needs "
            f"{needed / (1 << 30):.1f} GiB",
            'set device = "cpu" under [train], or use a larger GPU',
        )
    return fine("device", f"{kind}:{index}, {name}, {size / (1 << 30):.0f} GiB")


def _no_gpu(facts: TorchFacts, device: str) -> Finding:
    """Explain why torch finds no GPU."""
    prefix = f"train.device is {device}, but " if device != "auto" else ""
    grade = problem if device != "auto" else warning
    if not facts.nvidia:
        return grade(
            "device", f"{prefix}this machine has no NVIDIA GPU", 'set device = "auto" under [train]'
        )
    if not facts.cuda:
        return grade(
            "device",
            f"{prefix}this build of torch ({facts.version}) is CPU-only and cannot use the "
            "machine's NVIDIA GPU",
            "install a CUDA build of torch: see pytorch.org/get-started",
        )
    if not facts.driver:
        return grade(
            "device",
            f"{prefix}the driver of the NVIDIA device does not respond",
            "load the NVIDIA driver; in a container, start it with --gpus all",
        )
    return grade(
        "device",
        f"{prefix}torch is built for CUDA {facts.cuda} and finds no GPU with the NVIDIA driver "
        f"{facts.driver}",
        f"install a driver that supports CUDA {facts.cuda}, or a torch build for an older CUDA "
        "version",
    )
