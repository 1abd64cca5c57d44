"""Runs a job that trains a model, as a mesh of its own in a process of its own."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from shoal.consensus.ledger.changes import Change, ChangeKind
from shoal.consensus.ledger.records import Checkpoint, parse_operation
from shoal.node.common.addresses import INSPECT_PORT_ABOVE, port_above
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import free_ports
from shoal.node.common.refusal import last_refusal
from shoal.node.common.threads import aside
from shoal.node.jobs.board import Board
from shoal.node.jobs.consent import OF_MACHINE, policy_for
from shoal.node.jobs.draft import job_address, job_genesis
from shoal.node.jobs.files import fetch_weights
from shoal.node.jobs.gateway import gateway
from shoal.node.jobs.job import Job
from shoal.node.jobs.processes import first_of, running
from shoal.node.jobs.site import OUTCOME_FILE, DataCheck, Site
from shoal.node.membership.governance import offer
from shoal.node.membership.membership import approval
from shoal.node.settings.node_settings import OFF, write_settings
from shoal.node.settings.presets import flatten
from shoal.node.storage.checkpoint_heights import checkpoint_directories
from shoal.node.telemetry.status_client import fetch_status

# A process is started again at most this often in a row after an error, and after a signal.
ERRORS_MAX, KILLS_MAX = 3, 10
# After running this long, it no longer counts as failing in a row.
STABLE_S = 600.0
RESTART_S, EXPEL_AGAIN_S = 1.0, 2.0
# What a job takes from its node's settings, by section.
_INHERITED: Mapping[str, Any] = {
    "train": {*OF_MACHINE},
    "gossip": True,
    "consensus": {"base_timeout_s", "candidate_timeout_s", "capture"},
    "retention": {"keep_whole", "keep_every", "archived_max", "restore_gb", "repair_bytes_per_s"},
    "tracking": True,
    "log": True,
}


def job_settings(
    site: Site, job: Job, checked: DataCheck, listen: str, proxy: str
) -> dict[str, Any]:
    """Return a job's node.toml. It is written at each start, so the site's policy is current."""
    settings = site.settings
    inherited = flatten(settings.model_dump(include=dict(_INHERITED), exclude_unset=True))
    policy = policy_for(settings.policy, checked.dataset).model_dump(exclude_defaults=True)
    chosen = {name: value for name, value in checked.settings.items() if value not in (None, "")}
    return {
        **inherited,
        **chosen,
        **flatten({"policy": policy}),
        "node.name": settings.node.name,
        "node.listen": listen,
        "node.advertise": job_address(site.id),
        "node.proxy": proxy,
        "node.join": OFF,
        "node.metrics": OFF,
    }


def last_checkpoint(place: Path) -> tuple[int, str | None]:
    """Return the height and the root of a job's newest checkpoint, or 0 and None."""
    for directory in reversed(checkpoint_directories(place).values()):
        with suppress(OSError, ValueError):
            found = parse_operation((directory / "operation.bin").read_bytes())
            if isinstance(found, Checkpoint):
                return found.record.height, found.record.anchor_root.hex()
    return 0, None


class ModelRun:
    """One site's process for one job. Methods raise UserError if the job cannot run here."""

    def __init__(self, board: Board, job: Job, checked: DataCheck) -> None:
        self._board, self._job, self._checked = board, job, checked
        self._place = board.site.place(job)
        # Where the process accepts other sites, while it runs.
        self.listen = ""

    async def train(self) -> None:
        """Return when training has finished. The process resumes after a crash."""
        await self._prepare()
        loop, errors, kills = asyncio.get_running_loop(), 0, 0
        while not (self._place / OUTCOME_FILE).exists():
            if errors >= ERRORS_MAX or kills >= KILLS_MAX:
                why = last_refusal(self._place) if errors >= ERRORS_MAX else ""
                raise UserError(why or "its process ended repeatedly; see the node's log")
            await asyncio.sleep(RESTART_S if errors or kills else 0)
            began = loop.time()
            code = await self._run_process({})
            if loop.time() - began > STABLE_S:
                errors = kills = 0
            errors, kills = errors + (code > 0), kills + (code <= 0)

    async def serve(self) -> None:
        """Run the process of a finished job without training, for a site that missed the end."""
        await self._run_process({"train.enabled": False})

    async def _prepare(self) -> None:
        board, job, place = self._board, self._job, self._place
        genesis = await aside(partial(job_genesis, job, place), None)
        await board.note(job, "queued", "downloading the initial weights")
        await fetch_weights(board, job, genesis)
        await aside(partial(write_durably, place / "genesis/genesis.json", genesis.document), None)
        with suppress(FileExistsError):
            (place / "identity.key").symlink_to("../../identity.key")

    async def _run_process(self, overrides: Mapping[str, object]) -> int:
        board, job, place, checked = self._board, self._job, self._place, self._checked
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        async with gateway(board, job) as proxy:
            values = job_settings(board.site, job, checked, listen, proxy) | dict(overrides)
            await aside(partial(write_settings, place, values), None)
            async with running("shoal.cli.job_node", place) as process:
                self.listen = listen
                try:
                    if not overrides:
                        is_manual = job.terms.kind == "program" and not checked.dataset.command
                        hint = f'your program trains it with shoal.join_training("{place}")'
                        await board.note(job, "running", hint if is_manual else "")
                    code: int = await first_of(process.wait(), self._expel_dropouts())
                    return code
                finally:
                    self.listen = ""

    async def _expel_dropouts(self) -> None:
        """Vote in the job's mesh against the sites that have left the job or the mesh."""
        board, expelled = self._board, set[str]()
        identity = board.site.identity
        while True:
            job = await board.until(self._job, lambda it: it.dropouts(board.departed) - expelled)
            with suppress(UserError):
                status = await fetch_status(port_above(self.listen, INSPECT_PORT_ABOVE))
                expelled.update(each.node_id for each in status.evicted)
                mesh, epoch = bytes.fromhex(status.mesh_id), status.consensus.epoch
                for site in job.dropouts(board.departed) - expelled:
                    change = Change(ChangeKind.EXPEL, bytes.fromhex(site))
                    await offer(self.listen, identity, approval(identity, mesh, epoch, change))
            await asyncio.sleep(EXPEL_AGAIN_S)
