"""Which relays the doctor names does not depend on who opened a connection."""

from shoal.cli.doctor.network_facts import relays
from shoal.proto.inspect_pb2 import StatusReply


def test_behind_a_proxy_a_connection_that_the_node_opened_counts_as_relayed():
    peers = [{"through": "aa", "state": "connected"}, {"through": "bb"}, {"state": "connected"}]
    status = StatusReply(peers=peers)
    assert relays(status, has_proxy=True) == ["aa"]
    assert relays(status, has_proxy=False) == []
    status.reached_through.append("cc")
    assert relays(status, has_proxy=False) == ["cc"]
    assert relays(None, has_proxy=True) == []
