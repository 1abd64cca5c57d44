"""Unchanged scripts for NVFlare's Client API give the model of NVFlare's own simulator.

NVFLARE_PYTHON names an interpreter that has nvflare and sees Shoal and PyTorch. Otherwise the
latest nvflare is installed into a new environment.
"""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from safetensors.numpy import load_file
from uv import find_uv_bin

from shoal.node.storage.checkpoint_dirs import newest_checkpoint
from tests.client.fake_node import fake_node
from tests.support.consortium import Consortium

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

SITES, ROUNDS = 3, 4
MODEL = """
import torch

class Net(torch.nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        layers = torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Tanh()
        super().__init__(*layers, torch.nn.Linear(8, 1))
"""
# Its data follows from the site's name, and its learning rate from the round.
SCRIPT = """
import pathlib, sys
import torch
import nvflare.client as flare
from nvflare.client.tracking import SummaryWriter
from net import Net

flare.init()
model, writer, site = Net(), SummaryWriter(), flare.system_info()["site_name"]
number = int(flare.get_site_name().split("-")[1])
x = torch.randn(16 * number, 4, generator=torch.Generator().manual_seed(number)) + number
while flare.is_running():
    received = flare.receive()
    assert flare.is_train() and not flare.is_evaluate()
    model.load_state_dict(received.params)
    rate = 0.05 * (1 - received.current_round / received.total_rounds)
    optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
    for batch in x.split(8):
        optimizer.zero_grad()
        loss = (model(batch)[:, 0] - batch.sum(1).sin()).square().mean()
        loss.backward()
        optimizer.step()
        writer.add_scalar("train_loss", loss.item(), received.current_round)
    pathlib.Path(sys.argv[1], f"{site}-{received.current_round}").touch()
    params = model.state_dict()
    if sys.argv[2] == "DIFF":
        params = {name: each - received.params[name] for name, each in params.items()}
    meta = {"NUM_STEPS_CURRENT_ROUND": len(x) // 8}
    flare.send(flare.FLModel(sys.argv[2], params, metrics={"accuracy": -loss.item()}, meta=meta))
"""
SIMULATION = f"""
import pathlib, sys
import torch
from safetensors.torch import save_file
from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.recipe import SimEnv
from net import Net

if __name__ == "__main__":
    here = pathlib.Path.cwd()
    save_file(Net().state_dict(), "initial.safetensors")
    recipe = FedAvgRecipe(
        model=Net(), min_clients={SITES}, num_rounds={ROUNDS}, train_script="client.py",
        train_args=f"{{here / 'workspace'}} {{sys.argv[1]}}",
    )
    recipe.execute(SimEnv(num_clients={SITES}, workspace_root=str(here / "workspace")))
    (last,) = here.rglob("FL_global_model.pt")
    save_file(torch.load(last)["model"], "expected.safetensors")
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    if given := os.environ.get("NVFLARE_PYTHON"):
        return given
    place, uv = tmp_path_factory.mktemp("nvflare"), find_uv_bin()
    subprocess.run([uv, "venv", "--python", sys.executable, place], check=True)
    subprocess.run([uv, "pip", "install", "--python", place, "nvflare"], check=True)
    # PyTorch and Shoal come from this environment, after the new one's own packages.
    (packages,) = place.glob("lib/*/site-packages")
    ours = sysconfig.get_path("purelib")
    (packages / "ours.pth").write_text(f"import site; site.addsitedir({ours!r})\n")
    return str(place / "bin/python")


@pytest.mark.parametrize("params_type", os.environ.get("PARAMS_TYPES", "FULL").split(","))
def test_a_job_equals_the_simulator_although_a_site_is_killed(tmp_path, python, params_type):
    for name, text in {"net.py": MODEL, "client.py": SCRIPT, "job.py": SIMULATION}.items():
        (tmp_path / name).write_text(text)
    subprocess.run([python, "job.py", params_type], cwd=tmp_path, check=True)
    with Consortium.of_operators(tmp_path, SITES) as sites:
        for index, jobs in enumerate(sites.jobs):
            command = [python, "-m", "shoal.client.nvflare", "--site", f"site-{index + 1}"]
            command += ["{node}", str(tmp_path / "client.py"), str(tmp_path), params_type]
            jobs.add_dataset("own", tmp_path / f"site{index}.csv", command=command)
        options = {"dataset": "own", "rounds": ROUNDS, "every_site": True}
        sites.jobs[0].propose_program("job", tmp_path / "initial.safetensors", **options)
        sites.accept("job", 1, 2)
        assert sites.jobs[0].site.job("job").proposal.is_secure
        sites.until((tmp_path / "site-2-1").exists, 600)
        for each in psutil.Process(sites.running[1].pid).children(recursive=True):
            each.kill()
        sites.kill(1)
        sites.start(1)
        sites.reach("job", "finished")
        found = load_file(newest_checkpoint(sites.jobs[1].directory("job")) / "model.safetensors")
    initial, expected = (
        load_file(tmp_path / f"{it}.safetensors") for it in ("initial", "expected")
    )
    # Each site counts its own batches.
    del expected["1.num_batches_tracked"]
    error = max(np.abs(found[name] - each).max() for name, each in expected.items())
    print(f"largest difference with {params_type}: {error:.2g}")
    assert error < 1e-5 < np.abs(initial["3.weight"] - expected["3.weight"]).max()


def run(python: str, node: Path, lines: str) -> tuple[list, str]:
    """Run a script without a loop, which ends with an error. Returns the deltas and the error."""
    start = "import nvflare.client as flare\nflare.init()\nw = flare.receive().params['w']\n"
    (node / "script.py").write_text(start + lines)
    command = [python, "-m", "shoal.client.nvflare", node, node / "script.py"]
    with fake_node(node, {"w": torch.zeros(2)}) as found:
        done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode
    return found, done.stderr.splitlines()[-1]


def test_a_numpy_script_without_a_loop_sends_a_difference_in_each_round(tmp_path, python):
    lines = """
assert flare.receive().current_round < 2, type(w).__name__
flare.send(flare.FLModel("DIFF", {"w": w * 0 + 3}))
"""
    deltas, error = run(python, tmp_path, lines)
    assert [each.tolist() for each in deltas] == [[-3, -3]] * 2
    assert error == "AssertionError: ndarray"


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ("flare.send(flare.FLModel(params={'w': w}, meta={'c': {'w': w}}))", "only a controller"),
        ("flare.send(flare.FLModel(params={'model_data': b'trees'}))", "aggregator of its own"),
        ("flare.send(flare.FLModel(params={'w': w, 'v': w}))", "the mesh has no tensor v"),
        ("flare.is_running()", "has ended before round 1"),
    ],
)
def test_what_does_not_map_is_refused(tmp_path, python, lines, cause):
    deltas, error = run(python, tmp_path, lines)
    assert cause in error and not deltas
