"""Preview a data source for `shoal data`, reading it exactly as training does."""

from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.common.terminal import printable
from shoal.node.creation.model_source import model_request
from shoal.node.creation.request import MeshRequest
from shoal.training.errors import TrainingError
from shoal.training.workload import Preview
from shoal.training.workloads import for_new_mesh


def preview(
    source: str, model: Path | None, *, sequence: int | None, examples: int, task: str | None = None
) -> Preview:
    """Read a data source as a new mesh would. Raises UserError, or UnreachableError for the Hub."""
    flags = {"train.sequence": sequence}
    request = MeshRequest(Path(), data=source, model=model, task=task, flags=flags)
    try:
        workload, chosen = for_new_mesh(model_request(request)[0])
        lines, facts, report, segments = workload.preview(chosen, examples)
    except TrainingError as error:
        raise UserError(str(error)) from None
    lines += [f"skipped:   {file}: {why}" for file, why in report.left_out.items()]
    lines += [f"note:      {file}: {why}" for file, why in report.notes.items()]
    if replaced := str(report.identifiers):
        lines.append(f"replaced:  {replaced}")
    facts |= {
        "left_out": [{"file": file, "why": why} for file, why in report.left_out.items()],
        "notes": [{"file": file, "why": why} for file, why in report.notes.items()],
        "examples": [[{"text": text, "learned": on} for text, on in each] for each in segments],
    }
    return Preview([*map(printable, lines)], facts, report, segments)
