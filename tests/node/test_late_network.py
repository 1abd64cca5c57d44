"""After a power cut machines are often up before their network or their name server."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from grpc.aio._server import Server as Listener

from shoal.node.common.errors import UserError
from shoal.node.common.listening import Port
from shoal.node.network import server
from tests.support.mesh import create_small_mesh, running, until, until_rebuilt


class Machine:
    """Has no address for a while: nobody can listen there."""

    def __init__(self, why: Port, monkeypatch: pytest.MonkeyPatch) -> None:
        self.why = why
        self.refused = 0
        bind = Listener.add_secure_port

        def listen(*given: Any) -> int:
            if self.why is Port.FREE:
                return bind(*given)
            self.refused += 1
            raise RuntimeError("Failed to bind to address")

        monkeypatch.setattr(Listener, "add_secure_port", listen)
        monkeypatch.setattr(server, "try_port", lambda address: self.why)
        monkeypatch.setattr(server, "LISTEN_AGAIN_S", 0.1)


@pytest.mark.parametrize("why", [Port.NOT_OURS, Port.UNKNOWN_NAME])
@pytest.mark.slow
def test_nodes_train_until_it_comes_and_then_commit(
    why: Port, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(why, monkeypatch)

    async def story() -> None:
        async with running(create_small_mesh(tmp_path, nodes=2), rounds=0) as nodes:
            await until(lambda: all(len(node.training.numbers) > 2 for node in nodes), nodes)
            assert machine.refused == 4, "each listens for members and for newcomers"
            assert not any(node.height for node in nodes)
            machine.why = Port.FREE
            await until_rebuilt(nodes, 1)

    asyncio.run(story())


def test_a_port_that_another_program_has_is_for_a_person(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Machine(Port.TAKEN, monkeypatch)

    async def story() -> None:
        async with running(create_small_mesh(tmp_path, nodes=1), rounds=0):
            pass

    with pytest.raises(UserError, match="the port is in use"):
        asyncio.run(story())
