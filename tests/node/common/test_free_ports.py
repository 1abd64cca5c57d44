"""Free ports: one that was given out is still free until somebody listens on it."""

import socket
import subprocess
import sys

import psutil
import pytest

from shoal.node.common.errors import UserError
from shoal.node.common.free_ports import free_address, free_ports


def test_ports_are_consecutive_and_can_be_used():
    ports = free_ports(8)
    assert ports == [*range(ports[0], ports[0] + 8)]
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()
    assert free_address().startswith("127.0.0.1:74")


def test_nodes_that_join_together_choose_different_addresses():
    assert free_address() != free_address()


def test_no_two_nodes_get_a_port_in_common_before_they_listen():
    given = [port for count in (1, 4, 2, 7) * 25 for port in free_ports(count)]
    assert len({port + above for port in given for above in (0, 100, 200, 300)}) == 4 * len(given)


def test_another_process_skips_ports_that_nobody_listens_on_yet():
    ports = free_ports(3)
    script = (
        "from shoal.node.common import free_ports as module\n"
        f"module._in_turn = lambda: iter(range({ports[0]}, {ports[0] + 1000}))\n"
        "print(*module.free_ports(2))"
    )
    output = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True).stdout
    assert min(map(int, output.split())) > ports[-1]


def test_old_claims_are_released():
    before = psutil.Process().num_fds()
    for _ in range(300):
        free_ports(1)
    assert psutil.Process().num_fds() - before < 200


def test_a_port_is_left_out_if_another_listener_of_its_node_is_taken():
    (last,) = free_ports(1)
    while last % 100 > 90:
        (last,) = free_ports(1)
    with socket.create_server(("127.0.0.1", last + 202)):
        assert last + 2 not in free_ports(3)


def test_so_many_that_they_would_run_into_their_other_listeners_are_refused():
    with pytest.raises(UserError, match="cannot find 101 consecutive free ports"):
        free_ports(101)
