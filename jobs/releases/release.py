"""A release as its records describe it, and what a site may sign for it. No I/O.

verify/release.py decides which steps have taken effect. A proposal takes a number that nobody has
used, so one that fails blocks no other, and only leaves a gap in the versions.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from shoal.jobs.core.records import Body, Record, Refuse
from shoal.node.common.terminal import printable
from shoal.node.verify.release import (
    History,
    Step,
    electorates,
    history_from,
    misfit,
    shortfall,
    steps_in,
    withholding,
)
from shoal.node.verify.verify import quorum

OPEN, DECLINED, WITHDRAWN, SUPERSEDED = "proposed", "declined", "withdrawn", "superseded"


@dataclass(frozen=True)
class Release:
    """The records of one name in order of arrival, as the site `me` has them."""

    name: str
    records: Sequence[Record[Body]]
    me: str

    @cached_property
    def steps(self) -> list[Step]:
        """Every step that has been proposed."""
        return steps_in(each.to_json() for each in self.records)

    @cached_property
    def history(self) -> History:
        """The steps that have taken effect.

        If unrelated sites have begun the same name, it belongs here to those that this site signed
        with, or else to those that had their quorum first.
        """
        arrival = {each.id: number for number, each in enumerate(self.records)}

        def precedence(step: Step) -> tuple[bool, int]:
            times = sorted(
                arrival[it["id"]] for by, it in step.signatures.items() if by in step.sites
            )
            return self.me not in step.signatures, times[quorum(len(step.sites)) - 1]

        firsts = [it for it in self.steps if not misfit((), it) and not shortfall((), it)]
        if not firsts:
            return ()
        first = min(firsts, key=precedence)
        # An earlier proposal of the same sites may have got its quorum later.
        histories = (history_from(each, self.steps) for each in firsts if each.sites == first.sites)
        return max((each for each in histories if first in each), key=len)

    @cached_property
    def proposals(self) -> list[Step]:
        """The steps that have not taken effect, without those of sites that have no say in them."""
        return [
            step
            for step in self.steps
            if step not in self.history and step.signatures.keys() & self.voters(step)
        ]

    @property
    def open(self) -> list[Step]:
        """The proposals that can still take effect."""
        return [each for each in self.proposals if self.state(each) == OPEN]

    def voters(self, step: Step) -> dict[str, str]:
        """Return the names of the sites whose signatures count for a step, by their ids."""
        before = [each for each in self.history if each.number < step.number]
        return {site: name for it in electorates(before, step) for site, name in it.items()}

    def refusals(self, step: Step) -> dict[str, str]:
        """Return the reasons of the sites that have declined a step, and not signed it since."""
        reasons = {}
        for record in self.records:
            if isinstance(record.body, Refuse) and record.body.step == step.id:
                reasons[record.author] = printable(record.body.reason)
            elif record.id == step.signatures.get(record.author, {}).get("id"):
                reasons.pop(record.author, None)
        return {site: why for site, why in reasons.items() if site in self.voters(step)}

    def state(self, step: Step) -> str:
        """Return what has become of a proposal."""
        refusals = self.refusals(step)
        if refusals.keys() & step.signatures.keys():
            return WITHDRAWN
        groups = electorates(self.history, step)
        if any(len(each.keys() - refusals.keys()) < quorum(len(each)) for each in groups):
            return DECLINED
        return SUPERSEDED if misfit(self.history, step) else OPEN

    def obstacle(self, step: Step) -> str:
        """Return why this site may not sign a step, or ""."""
        if self.me not in self.voters(step):
            return f"only {', '.join(sorted(self.voters(step).values()))} may sign it"
        if step in self.history:
            return ""
        if why := misfit(self.history, step):
            return why
        if self.state(step) == WITHDRAWN:
            return "it has been withdrawn"
        # These two rules make a number mean one step, and a version one model.
        for own in (each for each in self.steps if self.me in each.signatures):
            is_taken = own.version == step.version and own.model != step.model
            if own.number >= step.number or is_taken:
                return (
                    f"this site has signed proposal {own.id[:8]} in its place; propose it again, "
                    "and it gets a new number"
                )
        return ""

    def awaiting(self) -> list[Step]:
        """Return the steps that this site is asked to sign."""
        current = [it for it in self.history[-1:] if self.me in withholding(self.history, it)]
        steps = (*self.open, *(each for each in current if each.content["followers"]))
        return [it for it in steps if self.me not in it.signatures and not self.obstacle(it)]

    def next_content(self, model: Mapping[str, Any]) -> dict[str, Any]:
        """Return the place in the history for a proposal of a model."""
        same = [it for it in self.history if _identity(it.model) == _identity(model)]
        version = 1 + max((each.version for each in self.steps), default=0)
        return {
            "name": self.name,
            "number": 1 + max((each.number for each in self.steps), default=0),
            "parent": self.history[-1].id if self.history else None,
            "version": same[-1].version if same else version,
            "model": same[-1].model if same else model,
        }

    def previous(self) -> Step | None:
        """Return the version before the current one. Repeated rollbacks go further back."""
        return max(
            (each for each in self.history if each.version < self.history[-1].version),
            key=lambda each: each.number,
            default=None,
        )


def _identity(model: Mapping[str, Any]) -> tuple[str, str]:
    return model["job"], model["root"]
