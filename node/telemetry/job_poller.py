"""Reads a site's jobs for the dashboard. They are on disk, so the node need not be running."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.telemetry.job_view import (
    ENDED_SHOWN,
    Curve,
    Facts,
    charted,
    current,
    has_ended,
    jobs_view,
)
from shoal.node.telemetry.loss_curves import SHARED, recorded_losses
from shoal.node.telemetry.mesh_view import Snapshot

PAUSE_S = 1.0
# With many jobs or long runs, reading takes at most about this share of the time.
BUSY_SHARE = 0.1


class JobWatch:
    """The current jobs of one site. `view` is replaced only when it changes."""

    def __init__(self, list_jobs: Callable[[], Sequence[Facts]]) -> None:
        """`list_jobs` blocks, and raises UserError."""
        self.view: Snapshot = jobs_view([], {})
        self._list_jobs = list_jobs
        self._final_curves: dict[str, Curve] = {}

    async def run(self) -> None:
        """Poll until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            if (view := await asyncio.to_thread(self.read)) != self.view:
                self.view = view
            await asyncio.sleep(max(PAUSE_S, (loop.time() - began) / BUSY_SHARE))

    def read(self) -> Snapshot:
        """Return the jobs as they are now, or the last view with the error; blocks."""
        try:
            jobs = current(self._list_jobs(), ENDED_SHOWN)
        except (UserError, OSError) as error:
            return self.view | {"trouble": str(error)}
        drawn, known = charted(jobs), self._final_curves
        curves = {it["id"]: known[it["id"]] if it["id"] in known else _curve(it) for it in drawn}
        self._final_curves = {it["id"]: curves[it["id"]] for it in drawn if has_ended(it)}
        return jobs_view(jobs, curves)


def _curve(job: Facts) -> Curve:
    points = recorded_losses(Path(job["directory"]), with_siblings=False)
    return sorted((each.tokens, each.loss) for each in points if each.curve == SHARED)
