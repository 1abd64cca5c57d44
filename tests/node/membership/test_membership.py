"""When a validator that is evicted ends."""

import asyncio

import pytest

from shoal.consensus.ledger.ledger import Eviction, Ledger
from shoal.consensus.quorum import faults
from shoal.consensus.replica import Inspection, Replica
from shoal.node.common.errors import DamagedError
from shoal.node.common.signals import Watch
from shoal.node.identity.identity import Identity
from shoal.node.membership.membership import Membership
from shoal.node.network.links import Links
from shoal.node.settings.node_settings import ConsensusSettings, Settings
from shoal.node.storage.genesis import Genesis
from tests.support.fakes import fake, mock


def run_evicted(*, validators, connected):
    """Run one that has executed its eviction, but not the end of its epoch."""
    identity, replica = Identity.generate(), mock(Replica, ledger=mock(Ledger, members={}))
    replica.ledger.evictions.return_value = {identity.node_id: Eviction.HARM}
    replica.inspect.return_value = fake(
        Inspection,
        validators=(identity.node_id, *[b"other"] * (validators - 1)),
        started=True,
        faults_tolerated=faults(validators),
    )

    async def run():
        membership = Membership(
            settings=mock(Settings, consensus=ConsensusSettings(validators_wanted=4)),
            identity=identity,
            genesis=mock(Genesis),
            links=fake(Links, connected=connected),
            replica=replica,
            height=lambda: 0,
            shard_tokens=lambda: 1,
            size_may_change=False,
            submit=lambda operation: None,
            certain=asyncio.Event(),
            changes=Watch(),
        )
        async with asyncio.timeout(0.1):
            await membership.run()

    asyncio.run(run())


@pytest.mark.parametrize("validators", [3, 4])
def test_it_ends_once_the_others_have_gone_on_without_it(validators):
    with pytest.raises(DamagedError, match="measured that its updates harm the model"):
        run_evicted(validators=validators, connected=[])


@pytest.mark.parametrize(("validators", "connected"), [(4, [b"other"]), (2, [])])
def test_it_stays_while_it_is_heard_or_needed(validators, connected):
    with pytest.raises(TimeoutError):
        run_evicted(validators=validators, connected=connected)
