"""`python -m shoal.node.jobs.analysis_process`: one site's table during one analysis.

The first line of input is JSON with a `Plan` and the site's paths. For each sum, the process stores
its summand and prints {"sum": N}; the daemon fetches the other sites' summands and answers with an
empty line. The last line is {"root": HASH} or {"local": TEXT, "shared": TEXT}. After a restart it
repeats all sums from the stored summands. It imports little, since a small analysis mostly waits
for it to start.
"""

import hashlib
import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from shoal.analysis.errors import AnalysisError, SiteError
from shoal.analysis.in_process import drive
from shoal.analysis.protocol import analyse
from shoal.analysis.query import Integers, Query
from shoal.analysis.request import Limits, Request
from shoal.analysis.result_file import RESULT_FILE
from shoal.analysis.site import Site
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import Identity
from shoal.node.jobs.summands import SUMS_MAX, Sum, file_name
from shoal.training.process import take_stdout

CHANGED = "its table has changed since the analysis began; propose the analysis again"


class Plan(NamedTuple):
    """What all sites of an analysis agree on. `sites` maps their ids to their names, in order."""

    start: str
    sites: Mapping[str, str]
    request: Mapping[str, Any]
    limits: Sequence[Mapping[str, Any]]
    is_secure: bool

    @property
    def strictest(self) -> Limits:
        """The disclosure control that satisfies every site."""
        return Limits.strictest(Limits.from_json(dict(each)) for each in self.limits)


def canonical(content: object) -> bytes:
    """Encode JSON in the same way on every site."""
    return json.dumps(content, sort_keys=True, indent=1).encode() + b"\n"


def compute(plan: Plan, place: Path, prepare: Callable[[Sum, Query], None]) -> bytes:
    """Return the result from the summands in a job's directory, each awaited with `prepare`."""
    request, ids = Request.from_json(dict(plan.request)), [*map(bytes.fromhex, plan.sites)]
    numbers = count()

    def total(query: Query) -> Integers:
        if (number := next(numbers)) >= SUMS_MAX:
            raise AnalysisError(f"the analysis needs more than {SUMS_MAX} sums")
        this = Sum(bytes.fromhex(plan.start), ids, number, canonical(query.to_json()))
        prepare(this, query)
        summands = [(place / file_name(number, it)).read_bytes() for it in range(len(ids))]
        return this.total(summands, query.length)

    try:
        result = drive(analyse(request, [*plan.sites.values()], plan.strictest), total)
    except PeerError as error:
        raise AnalysisError(str(error).replace(error.reason, plan.sites[error.reason])) from None
    return canonical(result.to_json())


def _take_part(order: Mapping[str, Any], tell: Callable[[object], None]) -> str:
    plan, place = Plan(**order["plan"]), Path(order["place"])
    identity = Identity.load(Path(order["key"]))
    own = [*plan.sites].index(identity.node_id.hex())
    request = Request.from_json(dict(plan.request))
    table = Site(order["source"], request, plan.strictest, own, len(plan.sites))
    table.check()
    (place / "sums").mkdir(exist_ok=True)

    def exchange(this: Sum, query: Query) -> None:
        summand = this.summand(identity, table.answer(query), is_masked=plan.is_secure)
        path = place / file_name(this.number, own)
        if not path.exists():
            write_durably(path, summand)
        elif path.read_bytes() != summand:
            # A second summand under the same mask would reveal the difference.
            raise SiteError(CHANGED, CHANGED)
        tell({"sum": this.number})
        if not sys.stdin.readline():
            sys.exit(1)

    result = compute(plan, place, exchange)
    write_durably(place / RESULT_FILE, result)
    return hashlib.sha256(result).hexdigest()


def main() -> None:
    """Take part in the analysis that the first line of input describes."""
    with os.fdopen(take_stdout(), "w", encoding="ascii") as answers:

        def tell(message: object) -> None:
            print(json.dumps(message), file=answers, flush=True)

        try:
            tell({"root": _take_part(json.loads(sys.stdin.readline()), tell)})
        except SiteError as error:
            tell({"local": error.local, "shared": error.shared})
        except AnalysisError as error:
            tell({"local": str(error), "shared": str(error), "is_general": True})


if __name__ == "__main__":
    main()
