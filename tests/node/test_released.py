"""The public names of the releases still work, and what commit 4d1828b stored still opens."""

import asyncio
import dataclasses
import importlib
import inspect
import json
import pkgutil
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import typer
from transformers import AutoModelForCausalLM

import shoal
from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.cli.main import app
from shoal.node.identity.identity import Identity
from shoal.node.identity.key_backup import import_key
from shoal.node.membership.invitations import parse_line
from shoal.node.settings.node_settings import setting_names
from shoal.node.telemetry.run_store import read_run, runs_of
from shoal.node.verify import verify_checkpoint
from shoal.training.privacy.settings import Privacy
from tests.support.mesh import any_address, running, until

ROOT = Path(__file__).parents[2]
RELEASED = ROOT / "tests" / "data" / "released"
NAMES = json.loads((RELEASED / "names.json").read_text())
MESH_ID = "4605a888277b053141b3d2cabfcf3cd8e873dbdd09db781f01cb76f7f5b3bb74"
HEIGHT = 4


def commands(command: typer.core.TyperCommand, *path: str) -> Iterator[tuple[str, set[str]]]:
    """Each command by its words, with its flags."""
    for name, each in getattr(command, "commands", {}).items():
        yield from commands(each, *path, name)
    if not hasattr(command, "commands"):
        options = (text for each in command.params for text in [*each.opts, *each.secondary_opts])
        yield " ".join(path), {text for text in options if text.startswith("-")}


def test_every_command_and_flag_is_there():
    now = dict(commands(typer.main.get_command(app)))
    for name, flags in NAMES["commands"].items():
        assert set(flags) <= now[name], name


def test_every_setting_and_mesh_parameter_is_there():
    assert set(NAMES["settings"]) <= set(setting_names())
    assert set(NAMES["mesh_parameters"]) <= {
        each.name for each in dataclasses.fields(MeshParameters)
    }


def test_every_privacy_setting_is_there():
    fields = {each.name for each in dataclasses.fields(Privacy)}
    assert set(NAMES["privacy"]) - {"aggregation"} <= fields


def test_every_grpc_method_and_message_field_is_there():
    files = [
        importlib.import_module(f"shoal.proto.{path.stem}") for path in ROOT.glob("proto/*_pb2.py")
    ]
    services, messages = {}, {}
    for file in files:
        services |= {each.full_name: each for each in file.DESCRIPTOR.services_by_name.values()}
        messages |= {
            each.full_name: each for each in file.DESCRIPTOR.message_types_by_name.values()
        }
    for name, methods in NAMES["grpc"].items():
        assert set(methods) <= {each.name for each in services[name].methods}, name
    for name, numbers in NAMES["messages"].items():
        now = {each.name: each.number for each in messages[name].fields}
        assert numbers.items() <= now.items(), name


def test_every_route_metric_and_log_event_is_there():
    packages = [each for each in (ROOT / "src" / "shoal").iterdir() if each.is_symlink()]
    text = "".join(path.read_text() for each in packages for path in each.rglob("*.py"))
    quoted = set(re.findall(r'"([^"\n]+)"', text))
    for kind in ("http", "metrics", "log_events"):
        assert not set(NAMES[kind]) - quoted, kind


def test_the_package_exports_its_released_names():
    released = {name.removeprefix("shoal.") for name in NAMES["python"] if name.count(".") == 1}
    assert released <= set(shoal.__all__)


@pytest.mark.parametrize("name", NAMES["modules"])
def test_former_module_paths_import(name):
    importlib.import_module(name)


@pytest.mark.parametrize("name", NAMES["python"])
def test_documented_imports_accept_their_released_arguments(name):
    found = pkgutil.resolve_name(name)
    if not (released := NAMES["python"][name]):
        return
    signature = inspect.signature(found)
    # As in a signature, the names after "*" are keyword-only.
    positional = released[: released.index("*")] if "*" in released else released
    keywords = dict.fromkeys(released[len(positional) + 1 :])
    assert list(signature.parameters)[: len(positional)] == positional
    # This also fails if a new argument has no default.
    signature.bind(*positional, **keywords)


@pytest.fixture
def stored(tmp_path) -> Path:
    subprocess.run(["tar", "-xzf", RELEASED / "node.tar.gz", "-C", tmp_path], check=True)
    return tmp_path


def test_a_checkpoint_proves_itself_and_opens(stored):
    directory = stored / "node" / "checkpoints" / str(HEIGHT)
    proof = verify_checkpoint(directory, bytes.fromhex(MESH_ID))
    assert (proof.record.height, proof.record.round) == (HEIGHT, 14)
    model = AutoModelForCausalLM.from_pretrained(directory)
    assert model(torch.tensor([[1, 2, 3]])).logits.shape == (1, 3, 256)


def test_keys_invitations_and_runs_open(stored):
    node = stored / "node"
    identity = Identity.load(node / "identity.key")
    (stored / "copy").mkdir()
    assert (
        import_key(stored / "key.pem", stored / "copy", "correct horse").node_id == identity.node_id
    )
    assert parse_line((stored / "invitation.txt").read_text().split()[0]).mesh_id.hex() == MESH_ID
    (run,) = runs_of(node)
    assert read_run(run).began.mesh_id == MESH_ID


def test_a_node_goes_on_from_its_directory(stored):
    async def go_on():
        async with running([stored / "node"], rounds=20, node__listen=any_address()) as nodes:
            assert nodes[0].height == HEIGHT
            await until(lambda: HEIGHT + 1 in nodes[0].rebuilt(), nodes)

    asyncio.run(go_on())
