"""Whom a node talks to: members, those whose vote may be needed, and those who say goodbye."""

from typing import Any

from shoal.consensus.ledger.ledger import Ledger
from shoal.consensus.ledger.validators import Validators
from shoal.consensus.replica import Replica
from shoal.node.daemon.peer_selection import FAREWELL_S, PeerSelection
from tests.support.fakes import StandIn, fake

ME, ONE, TWO, TOLD = (bytes([number]) * 32 for number in range(4))


class Situation(StandIn, real=Replica, controls=("company",)):
    """A replica of which only the lists count."""

    def __init__(self) -> None:
        self.members, self.voting, self.evicted = {ME, ONE, TWO}, {ONE}, set[bytes]()
        self.now = 0.0

    @property
    def ledger(self) -> Any:
        return fake(
            Ledger,
            members=self.members,
            is_evicted=lambda peer: peer in self.evicted,
            sequence=frozenset(self.members),
        )

    @property
    def validators(self) -> Any:
        return fake(Validators, keys=tuple(self.voting), epoch=len(self.voting))

    def company(self) -> PeerSelection:
        replica: Any = self
        return PeerSelection(replica, me=ME, told=[TOLD], clock=lambda: self.now)


def test_a_validator_is_heard_until_its_epoch_ends_and_then_to_say_goodbye() -> None:
    at = Situation()
    company = at.company()
    assert company.admitted() == {ME, ONE, TWO}
    at.members.discard(ONE)
    assert ONE in company.admitted()
    at.voting.clear()
    at.now = 100.0
    assert ONE in company.admitted()
    at.now += FAREWELL_S - 1
    assert ONE in company.admitted()
    at.now += 1
    assert company.admitted() == {ME, TWO}


def test_who_was_put_out_is_not_heard_at_all() -> None:
    at = Situation()
    company = at.company()
    company.admitted()
    at.members.discard(TWO)
    at.evicted.add(TWO)
    assert TWO not in company.admitted()


def test_the_set_is_built_once_for_each_state_of_the_ledger() -> None:
    company = Situation().company()
    assert company.admitted() is company.admitted()


def test_who_comes_back_stays() -> None:
    at = Situation()
    company = at.company()
    company.admitted()
    at.members.discard(TWO)
    company.admitted()
    at.members.add(TWO)
    at.now = 2 * FAREWELL_S
    assert TWO in company.admitted()


def test_a_newcomer_hears_those_it_was_told_of_until_it_is_a_member() -> None:
    at = Situation()
    at.members.discard(ME)
    company = at.company()
    assert TOLD in company.admitted()
    at.members.add(ME)
    assert TOLD not in company.admitted()
