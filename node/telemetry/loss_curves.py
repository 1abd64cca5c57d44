"""The losses of a mesh, as the dashboard draws them.

Nodes record theirs (run_store.py), so a dashboard that is opened after a night shows that night.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import CONFIG_NAME
from shoal.node.telemetry.run_store import Run, read_run, runs_of, superfluous

# The shared model's, on held-out text; the other curves are named by their nodes' ids.
SHARED = "shared"
# Before the directory of another run.
OTHER = "run:"
# More than a screen has columns. page/chart.js keeps as many.
POINTS_MAX = 1024


class Point(NamedTuple):
    """A loss. at: in seconds since 1970, 0 if unknown. tokens: learned by all members until then.
    height: of the checkpoint, on the shared model's curve."""

    curve: str
    round: int
    loss: float
    at: float = 0.0
    tokens: int = 0
    height: int = 0

    def as_entry(self) -> dict[str, Any]:
        """As the page is told it."""
        return {"loss": self[:3], "at": self.at, "tokens": self.tokens, "height": self.height}


class LossCurves:
    """A curve for each node and one for the shared model; a long one is thinned out."""

    def __init__(self) -> None:
        self._curves: defaultdict[str, dict[int, Point]] = defaultdict(dict)

    def add(self, point: Point) -> Point | None:
        """Set the loss at a round, which stays where it was first seen; returns it if new."""
        curve = self._curves[point.curve]
        known = curve.get(point.round)
        if known is not None and known.at:
            point = point._replace(at=known.at, tokens=known.tokens)
        if point == known:
            return None
        curve[point.round] = point
        if len(curve) > POINTS_MAX:
            for each in superfluous(curve):
                del curve[each]
        return point

    def __iter__(self) -> Iterator[Point]:
        for curve in self._curves.values():
            yield from curve.values()


def recorded_losses(directory: Path) -> LossCurves:
    """What a node has recorded, and those nodes of its mesh whose directories lie beside it."""
    curves = LossCurves()
    mesh_id = next((run.began.mesh_id for run in _runs(directory, newest_first=True)), None)
    places: dict[int, Point] = {}
    held_out: defaultdict[int, dict[str, float]] = defaultdict(dict)
    for config in sorted(directory.absolute().parent.glob(f"*/{CONFIG_NAME}")):
        for run in _runs(config.parent):
            if run.began.mesh_id != mesh_id:
                continue
            places.setdefault(0, Point(SHARED, 0, 0.0, run.began.time_s))
            for each in run.checkpoints:
                place = Point(SHARED, each.round, 0.0, each.time_s, each.tokens, each.height)
                places.setdefault(each.height, place)
            for row in run.rounds:
                if row.loss:
                    tokens = row.mesh_tokens or places.get(row.height, places[0]).tokens
                    curves.add(Point(run.began.node_id, row.round, row.loss, row.time_s, tokens))
            for height, loss in run.held_out.items():
                if loss:
                    held_out[height][run.began.node_id] = loss
    for height in sorted(places.keys() & held_out.keys()):
        curves.add(places[height]._replace(loss=fmean(held_out[height].values())))
    return curves


def other_run(directory: Path) -> list[Point]:
    """The shared model's curve in the mesh of another node; raises UserError if there is none."""
    name = f"{OTHER}{directory}"
    found = [p._replace(curve=name) for p in recorded_losses(directory) if p.curve == SHARED]
    if not found:
        raise UserError(
            f"{directory} has no held-out losses; name the directory of a node that ran"
        )
    return found


def _runs(directory: Path, *, newest_first: bool = False) -> Iterator[Run]:
    """The runs that can be read, one at a time: all of them may be large."""
    for path in sorted(runs_of(directory), reverse=newest_first):
        with suppress(UserError):
            yield read_run(path)
