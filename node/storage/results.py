"""Open the result of an analysis. Every reader of a result calls `require_signed`."""

from pathlib import Path
from typing import TYPE_CHECKING

from shoal.analysis.result_file import RESULT_FILE
from shoal.node.storage.enclosing_node import GENESIS, ID_FILE, JOBS, enclosing_node
from shoal.node.verify.agreement import CERTIFICATE, result_digest, verify_result
from shoal.node.verify.formats import Refused
from shoal.node.verify.verify import trusted_mesh

if TYPE_CHECKING:
    from shoal.analysis.models.regression import Fit
    from shoal.analysis.request import Request


def require_signed(path: Path, signed: str | None = None) -> None:
    """Raise Refused unless a result, given as its file or its directory, is what the sites signed.

    Only a copy outside a node's jobs may lack a certificate, like an exported model.

    Args:
        signed: The hash in this site's own record of the job, which then replaces the certificate.
    """
    file = path / RESULT_FILE if path.is_dir() else path
    node, place = enclosing_node(file, JOBS), file.resolve().parent
    name = file.resolve().name
    try:
        if signed is not None:
            if result_digest(place, name) != signed:
                raise Refused("result-signatures", "this is not the result that this site signed")
        elif node or (place / CERTIFICATE).exists():
            mesh = trusted_mesh(str(node / GENESIS)) if node else None
            job, mark = verify_result(place, mesh, name)[0].proposal, place / ID_FILE
            if mark.is_file() and mark.read_bytes().strip() != job["id"].encode():
                raise Refused(
                    "wrong-job", f"it is the result of another job, {job['body']['name']}"
                )
    except Refused as refusal:
        advice = f"copy {RESULT_FILE} and {CERTIFICATE} from another site of the job"
        if node and signed is None:
            advice = f"if the job has just finished, run `shoal job wait`; otherwise {advice}"
        raise refusal.of(file, advice) from None


def open_fit(path: Path) -> tuple[Request, Fit]:
    """Verify and read a result that has a model; raises Refused or AnalysisError."""
    from shoal.node.storage.result_reading import read_fit

    require_signed(path)
    return read_fit(path)
