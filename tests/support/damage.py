"""Damages each file of a node's directory, and records how startup and `shoal doctor` react."""

import asyncio
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from structlog.testing import capture_logs

from shoal.cli.doctor.doctor import examine_files
from shoal.cli.doctor.findings import Verdict
from shoal.cli.main import main
from shoal.node.common.errors import UserError
from shoal.node.common.refusal import kept_in
from shoal.node.daemon.daemon import open_node
from shoal.node.daemon.recorder import recorded_run
from shoal.node.identity.key_backup import export_key, import_key
from shoal.node.membership.issue_invitation import next_number
from shoal.node.settings.node_settings import keep_settings, load_settings
from shoal.node.storage.checkpoint_dirs import name_best
from tests.support.mesh import create_small_mesh, running, until_rebuilt

DAMAGES: Mapping[str, Callable[[bytes], bytes]] = {
    "empty": lambda data: b"",
    "truncated": lambda data: data[:-100],
    "padded with zeros": lambda data: data + bytes(512),
}
CHECKPOINTS = 5
PASSPHRASE = "a long passphrase"


def make_node(place: Path) -> tuple[Path, Path]:
    """Create a node with old and new checkpoints.

    Returns two copies of its directory: after a clean shutdown, and after a crash.
    """
    (directory,) = create_small_mesh(place / "mesh", nodes=1)
    crashed = place / "crashed"

    async def story() -> None:
        async with running([directory], rounds=0, retention__keep_every=2) as nodes:
            async with recorded_run(nodes[0].node.state, 1, {}):
                await until_rebuilt(nodes, CHECKPOINTS)
            keep_settings(directory)
            export_key(directory, place / "copy.pem", PASSPHRASE)
            next_number(directory, 0, 1)
            name_best(directory, nodes[0].height)
            shutil.copytree(directory, crashed, symlinks=True)

    asyncio.run(story())
    return directory, crashed


def files_of(directory: Path) -> list[str]:
    """All files and links below a directory, relative to it."""
    found = (Path(folder, name) for folder, _, names in os.walk(directory) for name in names)
    links = (path for path in directory.rglob("*") if path.is_symlink())
    return sorted({str(path.relative_to(directory)) for path in (*found, *links)})


def kind_of(name: str) -> str:
    """A name without heights and addresses, which all files of a kind share."""
    return re.sub(r"[0-9a-f]{64}", "ADDRESS", re.sub(r"/\d+", "/HEIGHT", name))


@dataclass(frozen=True, slots=True)
class Outcome:
    """The reaction to one damaged file.

    refusal: the error that ended the start, or "" if it succeeded; repairs: its warnings; problems,
    warnings: what `shoal doctor` found beforehand.
    """

    refusal: str
    repairs: tuple[str, ...]
    problems: tuple[str, ...]
    warnings: tuple[str, ...]


def after(damage: Callable[[bytes], bytes], name: str, directory: Path, copy: Path) -> Outcome:
    """Damage one file in a copy of a directory, ask the doctor, and start the node."""
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(directory, copy, symlinks=True)
    path = copy / name
    data, mode = _data(path), path.lstat().st_mode
    # A symbolic link can be damaged too; a regular file then takes its place.
    path.unlink()
    path.write_bytes(damage(data))
    path.chmod(0o600 if mode & 0o077 == 0 else 0o644)
    before = contents(copy)
    found = [each for each in examine_files(copy) if each.fix]
    assert contents(copy) == before, f"the doctor has changed something: {name}"
    with capture_logs() as lines:
        refusal = start(copy)
    return Outcome(
        refusal,
        tuple(line["event"] for line in lines if line["log_level"] == "warning"),
        tuple(f"{f.what}; {f.fix}" for f in found if f.verdict is Verdict.PROBLEM),
        tuple(f"{f.what}; {f.fix}" for f in found if f.verdict is Verdict.WARNING),
    )


def contents(directory: Path) -> dict[str, bytes]:
    """Every file with its content."""
    return {name: _data(directory / name) for name in files_of(directory)}


def _data(path: Path) -> bytes:
    return os.readlink(path).encode() if path.is_symlink() else path.read_bytes()


def start(directory: Path) -> str:
    """Do what `shoal run` does until it listens; returns the error that ends it, or ""."""

    async def work() -> None:
        opened = await open_node(load_settings(directory, {"train.enabled": False}))
        try:
            async with recorded_run(opened.node.state, opened.database.boots, {}):
                pass
        finally:
            await opened.database.close()

    try:
        with kept_in(directory):
            asyncio.run(work())
    except UserError as error:
        return str(error)
    return ""


def require_recovery(outcome: Outcome, place: Path) -> None:
    """Follow the advice in a refusal, in the remaining copy, and start the node."""
    copy, refusal = place / "copy", outcome.refusal
    if not refusal:
        return
    if found := re.search(r"cp (\S+) (\S+)", refusal):
        shutil.copy(*found.groups())
    elif "shoal identity import" in refusal:
        (copy / "identity.key").unlink()
        import_key(place / "copy.pem", copy, PASSPHRASE)
    elif "copy this directory" in refusal:
        shutil.rmtree(copy / "genesis")
        shutil.copytree(place / "crashed" / "genesis", copy / "genesis")
    else:
        found = re.search(r"shoal (init) NEW (--nodes) (1) (--model) (\S+)", refusal)
        assert found is not None, f"the error gives no recovery advice: {refusal}"
        init, *words = found.groups()
        new = place / "new"
        shutil.rmtree(new, ignore_errors=True)
        assert main([init, str(new), *words]) == 0
        copy = new / "node0"
    assert start(copy) == "", f"the node does not start after following this advice: {refusal}"


def outcomes(place: Path, *, every: bool) -> Iterator[tuple[str, str, Outcome]]:
    """Yield each file, each kind of damage and its outcome. every: all files, not one per kind."""
    stopped, crashed = make_node(place)
    seen = set()
    for name in files_of(crashed):
        if not every and kind_of(name) in seen:
            continue
        seen.add(kind_of(name))
        for damage, change in DAMAGES.items():
            yield name, damage, after(change, name, crashed, place / "copy")
    for damage, change in DAMAGES.items():
        yield "safety.db", damage, after(change, "safety.db", stopped, place / "copy")
