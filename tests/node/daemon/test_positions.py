"""The names under which a program knows the sites."""

from shoal.aggregation.rules.senders import ClearSender
from shoal.gossip.conditions import Conditions, Restored
from shoal.jobs.core.job import Job
from shoal.jobs.core.records import Record
from shoal.jobs.sums.plan import site_names
from shoal.node.daemon.node_state import NodeState
from shoal.node.daemon.round_facts import RoundFacts
from shoal.node.daemon.rounds.positions import Positions
from shoal.node.daemon.shared_model import SharedModel
from tests.support.fakes import fake, mock


def test_sites_of_one_name_are_told_apart_as_in_the_replies_of_a_job():
    names = {bytes([at]) * 32: name for at, name in enumerate(("clinic", "clinic", "lab"))}
    model = mock(SharedModel, conditions=fake(Conditions, height=0, restored=Restored()))
    facts = fake(RoundFacts, sequence=0)
    state = mock(NodeState, agreed_names=names, node_id=min(names), model=model, facts=facts)
    position = Positions(state, mock(ClearSender, keys_made=0)).now(0)

    sites = {site.hex(): fake(Record, name=name) for site, name in names.items()}
    assert position.sites == [*site_names(fake(Job, participants=sites)).values()]
    assert position.site == "clinic (00000000)"
