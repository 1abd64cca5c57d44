"""The parts of a status about members that do harm or differ, and about restores."""

from collections import Counter
from collections.abc import Mapping
from statistics import median_low

from shoal.aggregation.weighting.screening import STRIKES, Finding
from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.oversight import COST_UNKNOWN, WHOLE_LOSS, objections_needed
from shoal.gossip.conditions import Restored
from shoal.proto import inspect_pb2

HARMS_SHOWN = 64


def harms(
    ledger: Ledger, findings: Mapping[bytes, Finding], names: Mapping[bytes, str]
) -> list[inspect_pb2.Harm]:
    """Return the suspended members, and then those to which this node or several object."""
    record = ledger.oversight
    own = (member for member, each in findings.items() if each.strikes >= STRIKES)
    # One other member's objection may be chance, or slander.
    counts = Counter(member for member, _ in record.objections)
    accused = sorted({*own, *(each for each in counts if counts[each] > 1)} & ledger.members.keys())
    found = []
    for member in [*dict.fromkeys([*record.suspended, *accused])][:HARMS_SHOWN]:
        harm = inspect_pb2.Harm(
            node_id=member.hex(),
            name=names.get(member, ""),
            objections=len(record.objectors(member)),
            needed=objections_needed(len(ledger.judges(member))),
            evidence=findings[member].evidence if member in findings else "",
        )
        if suspension := record.suspended.get(member):
            harm.suspended, harm.is_undone = True, suspension.restores < record.restore.number
            harm.objections, harm.restore_height = suspension.objections, suspension.height
        found.append(harm)
    return found


def differences(ledger: Ledger, names: Mapping[bytes, str]) -> list[inspect_pb2.Difference]:
    """Return the contributors that several others have reported."""
    costs: dict[bytes, list[int]] = {}
    contributors = ledger.contributors.keys()
    for pair, each in ledger.oversight.reports.items():
        if each.cost and {*pair} <= contributors:
            costs.setdefault(pair[0], []).append(each.cost)
    return [
        inspect_pb2.Difference(
            node_id=member.hex(),
            name=names.get(member, ""),
            reports=len(reported),
            cost=median_low([it for it in reported if it != COST_UNKNOWN] or [0]) / WHOLE_LOSS,
        )
        for member, reported in sorted(costs.items())
        if len(reported) > 1
    ][:HARMS_SHOWN]


def restore(ledger: Ledger, restored: Restored, *, is_initial: bool = False) -> inspect_pb2.Restore:
    """Return the newest decision. `restored` is the newest that a checkpoint has carried out."""
    record = ledger.oversight
    is_pending = record.restore.number > restored.number
    number, source, height = (*record.restore, 0) if is_pending else restored
    clean = {member.hex(): each for member, each in record.clean_heights(ledger.members).items()}
    found = inspect_pb2.Restore(number=number, source=source, height=height, clean_heights=clean)
    if record.collapse and record.undoes_collapse:
        found.collapse_objections = record.collapse.objections
        found.is_initial = is_initial
    return found
