"""The ports that an operator sets aside for jobs."""

import socket

import pytest

from shoal.node.common.addresses import JOIN_PORT_ABOVE
from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import claimed_ports, free_ports
from shoal.node.settings.node_settings import load_settings


def test_jobs_share_a_range_with_each_other_and_with_other_programs():
    first = free_ports(6)[0] + JOIN_PORT_ABOVE
    among = range(first, first + 6)
    with socket.create_server(("127.0.0.1", first)), claimed_ports(among, 3) as taken:
        assert taken == [*among[1:4]]
        with claimed_ports(among, 3) as left:
            assert left == [*among[4:]]
    with claimed_ports(among, 3) as again:
        assert again == [*among[:3]]


@pytest.mark.parametrize("text", ["7900", "7900-7901", "9-1", "0-9", "65534-65536", "a-b"])
def test_a_range_that_cannot_hold_a_job_is_refused(text):
    with pytest.raises(UserError, match="job_ports"):
        load_settings(None, {"node.job_ports": text})
