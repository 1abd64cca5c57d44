"""An analysis from its user's side: propose it, read its result, and verify that offline."""

import json
import re
import time
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from shoal.analysis.errors import AnalysisError
from shoal.analysis.request import COX, FIT, Request
from shoal.analysis.result_file import RESULT_FILE
from shoal.analysis.scoring.request import Scoring
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Propose, parse_record
from shoal.jobs.core.site import Site
from shoal.jobs.sums.runner import keep_certificate, plan_of
from shoal.node.common.errors import PeerError, UserError
from shoal.node.storage.results import require_signed
from shoal.node.verify.agreement import CERTIFICATE, verify_result
from shoal.node.verify.formats import Refused
from shoal.tables.dictionary import read_dictionary
from shoal.tables.errors import InputError

if TYPE_CHECKING:
    from shoal.analysis.result import Result

# How long a finished analysis waits for the other sites' signatures.
SIGNATURES_S, POLL_S = 10.0, 0.05
# The rows that an additive model holds out, since it exists to predict.
VALIDATION = 0.2
NOT_PROVED = "that the sites' data is true: a site that lies can move any sum"


class Finished(NamedTuple):
    """An analysis with its result. `notes` name the sites that are missing or have not signed."""

    job: Job
    result: Result
    notes: list[str]
    provenance: Mapping[str, str]

    def report(self) -> str:
        """Return the result as a self-contained HTML page."""
        from shoal.analysis.presentation.report import html_report

        return html_report(self.result, self.provenance)

    def write_report(self, path: Path) -> None:
        """Write that page."""
        path.write_text(self.report(), encoding="utf-8")


def request_with(kind: str, **options: Any) -> Request:
    """Build a request from a command's options, with their defaults; raises UserError."""
    if kind == FIT and not options.get("family"):
        if not re.match(r"\s*Surv\s*\(", options.get("formula", "")):
            raise UserError(
                "choose the regression with --family: gaussian for a number, binomial for a yes or "
                "no, or poisson for a count"
            )
        options["family"] = COX
    if options.get("validation") is None:
        options["validation"] = VALIDATION if options.get("additive") else 0.0
    numbers = {
        it: float(options.get(it) or 0) for it in ("ridge", "validation", "time_step", "epsilon")
    }
    lists = {it: _listed(options.get(it)) for it in ("columns", "derive", "where")}
    lists["horizons"] = tuple(map(float, _listed(options.get("horizons"))))
    dictionary = options.get("dictionary") or {}
    try:
        plain = dictionary if isinstance(dictionary, Mapping) else read_dictionary(dictionary)
        given: dict[str, Any] = {**options, **numbers, **lists, "dictionary": dict(plain)}
        return Request(kind, **given)
    except InputError as error:
        raise UserError(str(error)) from None


def _listed(value: Any) -> tuple[Any, ...]:
    return (value,) if value and isinstance(value, str | int | float) else tuple(value or ())


def new_name(site: Site, kind: str) -> str:
    """Return a name for an analysis whose user has given none."""
    with site.store() as store:
        return next(name for number in count(1) if store.is_free(name := f"{kind}-{number}"))


def finished(site: Site, job: Job) -> Finished:
    """Read the result of an analysis that has finished here; raises UserError."""
    from shoal.node.storage.result_reading import read_result

    deadline, place = time.monotonic() + SIGNATURES_S, site.place(job)
    while not (job := site.job(job.id)).is_over(()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    root = job.ends[site.id].body.root if site.id in job.ends else None
    if root is None or not (place / RESULT_FILE).is_file():
        raise UserError(f"this site has no result of job {job.name}")
    require_signed(place, root)
    result = read_result(place)
    keep_certificate(job, place, unless_kept=True)
    unsigned = [
        it for it in job.participants if it not in job.ends or job.ends[it].body.root != root
    ]
    notes = [f"the result does not include {each}" for each in job.absences()]
    notes += [f"{job.site_names(unsigned)} has not signed this result"] if unsigned else []
    if job.repeats:
        earlier = site.job(job.repeats).name
        notes.append(f"this is the stored answer of job {earlier}, since no table has changed")
    provenance = {
        "Job": f"{job.name} ({job.id})",
        "Mesh": site.mesh,
        "Dataset": job.proposal.dataset,
        "Sites": job.site_names(job.participants),
        "Secure aggregation": "yes" if job.proposal.is_secure else "no",
        "SHA-256 of result.json": root,
        **({"Notes": "; ".join(notes)} if notes else {}),
    }
    return Finished(job, result, notes, provenance)


def verified_result(directory: Path, trust: bytes | None) -> tuple[dict[str, Any], list[str]]:
    """Verify an analysis, and return the proof as JSON and as text; raises Refused."""
    from shoal.analysis.result import Result
    from shoal.node.storage.result_reading import read_result

    agreement, digest = verify_result(directory, trust)
    is_stored = (directory / "sums").is_dir()
    try:
        if scoring := agreement.proposal["body"].get("evaluation"):
            has_sums, what = is_stored, Scoring.from_json(scoring).describe()
        else:
            has_sums = is_stored and read_result(directory).format == Result.format
            what = Request.from_json(agreement.proposal["body"]["analysis"]).describe()
        is_same = not has_sums or _recomputed(directory) == (directory / RESULT_FILE).read_bytes()
    except (AnalysisError, PeerError, OSError, ValueError) as error:
        raise Refused("result-sums", f"the result cannot be computed again: {error}") from None
    if not is_same:
        raise Refused("result-sums", "the sites' signed sums give another result")
    facts = {"proved": True, "result": digest, "analysis": what, "recomputed": has_sums}
    sums = "signed by each site; they give this result" if has_sums else "not stored here"
    if is_stored and not has_sums:
        sums = "not checked: they belong to the protocol of an earlier version of Shoal"
    return facts | {"job": agreement.to_json(), "not_proved": [NOT_PROVED]}, [
        f"proved     every site of the analysis computed and signed {directory / RESULT_FILE}",
        f"analysis   {what}",
        *agreement.lines(),
        f"result     SHA-256 {digest}",
        f"sums       {sums}",
        f"not proved {NOT_PROVED}",
    ]


def _recomputed(directory: Path) -> bytes:
    from shoal.jobs.kinds.analysis.process import Plan, compute

    entries = json.loads((directory / CERTIFICATE).read_bytes())
    records = [parse_record(each["text"], bytes.fromhex(each["signature"])) for each in entries]
    records.sort(key=lambda each: not isinstance(each.body, Propose))
    return compute(Plan(**plan_of(Job("", records))), directory, lambda this, query: None)
