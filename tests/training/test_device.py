"""Names of devices."""

import pytest
import torch

from shoal.training.device import pick_device
from shoal.training.errors import TrainingError


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch):
    """Have torch find GPUs of a capability, with code for those that the usual build has."""

    def found(*capability: int, built: str = "sm_75 sm_80 sm_86 sm_90a sm_120") -> None:
        monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(capability))
        monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device=None: capability)
        monkeypatch.setattr(torch.cuda, "get_arch_list", built.split)

    return found


def test_auto_takes_a_gpu_where_there_is_one(gpu) -> None:
    gpu(8, 0)
    assert pick_device("auto") == torch.device("cuda")
    gpu()
    assert pick_device("auto") == torch.device("cpu")


@pytest.mark.parametrize(
    ("capability", "built", "runs"),
    [
        ((6, 1), "sm_75 sm_80", False),
        ((7, 0), "sm_75 sm_80", False),
        ((8, 9), "sm_75 sm_80", True),
        ((9, 0), "sm_75 sm_80", False),
        ((9, 0), "sm_80 compute_80", True),
        ((6, 1), "sm_50 sm_60", True),
    ],
)
def test_a_gpu_without_code_in_torch_is_not_taken(gpu, capability, built: str, runs: bool) -> None:
    gpu(*capability, built=built)
    assert pick_device("auto").type == ("cuda" if runs else "cpu")
    if not runs:
        with pytest.raises(
            TrainingError, match="cuda:1 is too old: this PyTorch build has no kernels"
        ):
            pick_device("cuda:1")


def test_a_gpu_that_is_not_there_is_not_quietly_replaced(gpu) -> None:
    gpu()
    with pytest.raises(TrainingError, match=r"device cuda is not available: .*; use auto or cpu"):
        pick_device("cuda")
    gpu(8, 0)
    assert pick_device("cuda:1") == torch.device("cuda:1")
    with pytest.raises(TrainingError, match=r"there are 2 GPUs; the last is cuda:1"):
        pick_device("cuda:2")


@pytest.mark.parametrize("name", ["", "gpu", "cuda:", "cpu:0", "mps", "CUDA"])
def test_other_names_are_refused(name: str) -> None:
    with pytest.raises(TrainingError, match="use auto, cpu, cuda or cuda:N"):
        pick_device(name)
