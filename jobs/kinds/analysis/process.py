"""`python -m shoal.jobs.kinds.analysis.process`: one site's table during an analysis.

A line of input with "check" makes it read the table, and answer {"checked": FIELDS}. The next order
is JSON with a `Plan` and the site's paths. For each sum, the process then stores its summand and
prints {"sum": N}; the daemon fetches the other sites' summands and answers with an empty line. The
last line is {"root": HASH}, and any fault is {"local": TEXT, "shared": TEXT}. After a restart it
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

from shoal.aggregation.sums.ciphers import KEY_BYTES, derived_key, public_key
from shoal.analysis.chance import Key
from shoal.analysis.errors import AnalysisError
from shoal.analysis.memory import DisclosedSums, Memory
from shoal.analysis.overlaps import footprint_of, keep_footprint
from shoal.analysis.protocol import analyse
from shoal.analysis.query import Query, Steps, drive
from shoal.analysis.request import Limits, Request
from shoal.analysis.result_file import RESULT_FILE
from shoal.analysis.site import answer_query, private_site, usable_rows
from shoal.analysis.site_data import SiteData
from shoal.analysis.study import Study
from shoal.jobs.kinds.analysis.disclosed_sums import shelf_of
from shoal.jobs.kinds.analysis.table_check import CHANGED, Reading, check
from shoal.jobs.sums.summands import SEED_FILE, SUMS_MAX, SignedSum, file_name, pair_keys
from shoal.node.common.atomic_files import write_durably
from shoal.node.common.errors import PeerError
from shoal.node.identity.identity import Identity
from shoal.tables.errors import TableError
from shoal.tables.table import Integers
from shoal.training.process import take_stdout


class Plan(NamedTuple):
    """What all sites of an analysis agree on. `sites` maps their ids to their names, in order."""

    start: str
    sites: Mapping[str, str]
    request: Mapping[str, Any]
    limits: Sequence[Mapping[str, Any]]
    is_secure: bool
    # The party of each site, by its id.
    parties: Mapping[str, str]
    # For an evaluation, its dataset.
    scored: str = ""

    def steps(self) -> Steps[Any]:
        """Return the generator of the job's result."""
        if not self.scored:
            return analyse(self.study())
        from shoal.analysis.scoring.private import evaluate_privately
        from shoal.analysis.scoring.protocol import evaluate
        from shoal.analysis.scoring.request import Scoring

        request = Scoring.from_json(self.request)
        steps = evaluate_privately if request.epsilon else evaluate
        return steps(request, self.scored, self.sites, self.parties)

    def study(self) -> Study:
        """Return the analysis, under the disclosure control that satisfies every site."""
        parties = [self.parties[each] for each in self.sites]
        return Study(
            Request.from_json(dict(self.request)),
            [*self.sites.values()],
            Limits.strictest(Limits.from_json(dict(each)) for each in self.limits),
            [*map(parties.index, parties)],
            self.is_secure,
        )

    @property
    def first(self) -> SignedSum:
        """The sum that exchanges the keys."""
        return SignedSum(bytes.fromhex(self.start), [*map(bytes.fromhex, self.sites)])


def compute(plan: Plan, place: Path, prepare: Callable[[SignedSum, Query], None]) -> bytes:
    """Return the result from the summands in a job's directory, each awaited with `prepare`."""
    numbers = count(1)

    def parts(number: int) -> list[bytes]:
        return [(place / file_name(number, it)).read_bytes() for it in range(len(plan.sites))]

    def total(query: Query) -> Integers:
        if (number := next(numbers)) >= SUMS_MAX:
            raise AnalysisError(f"the analysis needs more than {SUMS_MAX} sums")
        prepare(this := first._replace(number=number, query=query.digest()), query)
        return this.total(parts(number), query.length)

    try:
        first = plan.first.with_keys(parts(0))
        result = drive(plan.steps(), total)
    except PeerError as error:
        raise AnalysisError(str(error).replace(error.reason, plan.sites[error.reason])) from None
    return json.dumps(result.to_json(), sort_keys=True, indent=1).encode() + b"\n"


class Summer:
    """One site in the sums of a job.

    `state` has whatever could change an answer. It also changes the key, so that no mask ever hides
    two answers.
    """

    def __init__(
        self,
        plan: Plan,
        place: Path,
        identity: Identity,
        state: bytes,
        tell: Callable[[object], None],
    ) -> None:
        self._plan, self._place, self._identity, self._tell = plan, place, identity, tell
        self.own = [*plan.sites].index(identity.node_id.hex())
        (place / "sums").mkdir(exist_ok=True)
        if not (place / SEED_FILE).exists():
            if (place / file_name(0, self.own)).exists():
                raise AnalysisError(
                    "an earlier version of Shoal began it; propose the analysis again"
                )
            write_durably(place / SEED_FILE, os.urandom(KEY_BYTES), private=True)
        self.private = derived_key((place / SEED_FILE).read_bytes(), hashlib.sha256(state).digest())

    def _send(self, number: int, part: bytes) -> None:
        if not (path := self._place / file_name(number, self.own)).exists():
            write_durably(path, part)
        elif path.read_bytes() != part:
            raise TableError(CHANGED)
        self._tell({"sum": number})
        if not sys.stdin.readline():
            sys.exit(1)

    def run(self, answer: Callable[[Query, Sequence[bytes]], Integers]) -> str:
        """Store the result, and return its hash. `answer` also gets the site's `pair_keys`."""
        plan, identity, keys = self._plan, self._identity, list[bytes]()
        self._send(0, plan.first.signed(identity, public_key(self.private)))

        def exchange(this: SignedSum, query: Query) -> None:
            if not keys:
                keys.extend(pair_keys(self.private, this.publics, self.own))
            masks = keys * plan.is_secure
            self._send(this.number, this.summand(identity, answer(query, keys), masks))

        result = compute(plan, self._place, exchange)
        write_durably(self._place / RESULT_FILE, result)
        return hashlib.sha256(result).hexdigest()


def _take_part(order: Mapping[str, Any], reading: Reading, tell: Callable[[object], None]) -> str:
    plan, place, source = Plan(**order["plan"]), Path(order["place"]), order["source"]
    identity, study = Identity.load(Path(order["node"], "identity.key")), plan.study()
    request = study.request
    reading.refresh(source)
    disclosure = DisclosedSums(
        **order["disclosure"],
        analysis=request.describe(),
        sites=dict(plan.sites),
        is_secure=plan.is_secure,
        fingerprint=reading.fingerprint,
    )
    memory = Memory(shelf_of(Path(order["node"])), disclosure)
    summer = Summer(plan, place, identity, reading.fingerprint.encode(), tell)
    if request.epsilon:
        secret = Key(derived_key(summer.private, b"SHOAL-ANALYSIS-NOISE\x01"))
        mechanism = private_site(reading.private(source, request), study, summer.own, secret)
        memory.save()
        return summer.run(lambda query, _: mechanism.answer(query))
    rows, passed = usable_rows(source, request, study.limits, summer.own, reading.rows)
    keep_footprint(memory, footprint_of("", reading.fingerprint, request, rows))
    lasting = Key(derived_key(identity.shared_with(identity.node_id), b"SHOAL-ANALYSIS-BLUR\x01"))
    data = SiteData(study, summer.own, rows, passed, [], lasting, memory)

    def answer(query: Query, keys: Sequence[bytes]) -> Integers:
        data.keys = data.keys or [*map(Key, keys)]
        return answer_query(data, query)

    return summer.run(answer)


def main() -> None:
    """Check tables and take part in analyses, as the lines of input order."""
    with os.fdopen(take_stdout(), "w", encoding="ascii") as answers:

        def tell(message: object) -> None:
            print(json.dumps(message), file=answers, flush=True)

        reading = Reading()
        while line := sys.stdin.readline():
            try:
                if "check" in (order := json.loads(line)):
                    tell({"checked": check(order["check"], reading), "is_check": True})
                else:
                    tell({"root": _take_part(order, reading, tell)})
            except TableError as error:
                tell({"local": error.local, "shared": error.shared, "is_check": "check" in order})
            except AnalysisError as error:
                fault = {"local": str(error), "shared": str(error), "is_general": True}
                tell(fault | {"is_check": "check" in order})
            if "check" not in order:
                reading = Reading()
    # Unloading the libraries would only delay the daemon.
    os._exit(0)


if __name__ == "__main__":
    main()
