"""One validator of the consensus benchmark: a node's whole consensus stack, without training.

Run as python -m benchmarks.consensus_worker DIRECTORY INDEX. Links, server, driver, replica and
database are the daemon's own. Reads one JSON command per line on stdin, replies with one on stdout,
and exits at the end of its input.
"""

import asyncio
import gc
import hashlib
import json
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import structlog
import uvloop
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from shoal.consensus.attest import Attestor, AttestorConfig
from shoal.consensus.ledger.epochs import join_links
from shoal.consensus.ledger.ledger import MEMBERS_MAX, Ledger
from shoal.consensus.ledger.members import MemberRecord
from shoal.consensus.ledger.records import Join, operation_bytes
from shoal.consensus.ledger.validators import Validators
from shoal.consensus.pbft.effects import Decided
from shoal.consensus.pbft.state import Config
from shoal.consensus.replica import Replica
from shoal.gossip.relay.relay_events import Tick
from shoal.node.common.counters import Meters
from shoal.node.daemon.driver import Driver
from shoal.node.identity.admitted_peers import AdmittedPeers
from shoal.node.identity.identity import Identity, verify
from shoal.node.member.calls import Call
from shoal.node.member.events import Event, Notice
from shoal.node.member.voting import Voting
from shoal.node.network.links import Links
from shoal.node.network.server import Server
from shoal.node.network.transfer_messages import Contact, Description, HeldChunks, Recalled
from shoal.node.storage.database import Database
from shoal.node.storage.served_genesis import ServedGenesis
from shoal.proto.inspect_pb2 import ExplainReply, StatusReply

ORIGINS = 64
# Longer than any view change here; an operation that takes longer is lost.
PATIENCE_S = 60.0
PROBES = 200


class Nothing:
    """A backend that has nothing to serve (server.Backend), and its holdings (server.Serving)."""

    best_height = 0

    def __init__(self, mesh_id: bytes) -> None:
        self.mesh_id = mesh_id

    @property
    def holdings(self) -> Nothing:
        return self

    async def delta_blob(self, member: bytes, sequence: int, delta_id: bytes) -> bytes | None:
        return None

    async def describe(self, height: int) -> Description | None:
        return None

    async def chunk(self, height: int, address: bytes) -> bytes | None:
        return None

    async def delta_log(self, height: int) -> None:
        return None

    async def held(self, height: int) -> tuple[HeldChunks, tuple[bytes, ...]] | None:
        return None

    @property
    def genesis(self) -> ServedGenesis:
        raise AssertionError("the benchmark never requests the genesis")

    def contacts(self) -> list[Contact]:
        return []

    def epochs(self) -> bytes:
        return join_links(())

    async def submit(self, operation: bytes) -> str:
        return "no"

    def status(self) -> StatusReply:
        return StatusReply()

    status_for_others = brief_status = status

    async def recall(self, member: bytes) -> Recalled:
        del member
        return Recalled()

    def download_refusal(self, invitation: bytes, *, with_deltas: bool) -> str:
        del invitation, with_deltas
        return ""

    def address_of(self, member: bytes) -> str:
        del member
        return ""

    def explain(self, number: int) -> ExplainReply:
        return ExplainReply()


class Origin:
    """An initial member that keeps announcing its address; each Join is a new operation."""

    def __init__(self, validator: int, number: int) -> None:
        seed = hashlib.sha256(f"origin/{validator}/{number}".encode()).digest()
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.member = self._key.public_key().public_bytes_raw()
        self._time_ms = 0

    def operation(self, mesh_id: bytes) -> tuple[tuple[bytes, int], bytes]:
        """Return the key and the bytes of the next Join."""
        self._time_ms = max(self._time_ms + 1, time.time_ns() // 1_000_000)
        join = Join(
            member=self.member,
            address="origin:1",
            shard_tokens=1,
            share_permille=1,
            time_ms=self._time_ms,
        )
        signed = replace(join, signature=self._key.sign(join.signed_bytes(mesh_id)))
        return (self.member, self._time_ms), operation_bytes(signed)


def make_origins(validator: int, validators: int) -> list[Origin]:
    """Return one validator's origins, limited by the mesh's maximum number of members."""
    count = min(ORIGINS, MEMBERS_MAX // validators - 1)
    return [Origin(validator, number) for number in range(count)]


class ValidatorsVoting(Voting):
    """Keeps the timeouts of a small mesh, although each origin of operations is a member."""

    def _stretch(self) -> float:
        return 1.0


class Worker:
    """One validator."""

    def __init__(self, directory: Path, index: int) -> None:
        spec = json.loads((directory / "mesh.json").read_text())
        mesh_id = bytes.fromhex(spec["mesh_id"])
        self._timeout_s = float(spec["timeout_s"])
        self._addresses = {bytes.fromhex(key): address for key, address in spec["members"].items()}
        home = directory / f"validator{index}"
        self._identity = Identity.load(home / "identity.key")
        self._me = self._identity.node_id
        self._validators = Validators(mesh_id, 0, tuple(sorted(self._addresses)))
        self._meters = Meters()
        self._database = Database(home / "safety.db")
        self._waiting: dict[tuple[bytes, int], asyncio.Future[float]] = {}
        self._origins = make_origins(index, len(self._addresses))
        self._links = Links(
            identity=self._identity,
            mesh_id=mesh_id,
            address=self._addresses[self._me],
            listen=self._addresses[self._me],
            validators=self._addresses.keys,
            meters=self._meters,
            boot=self._database.boots,
            admitted=AdmittedPeers(self._identity, lambda: self._addresses.keys()),
            on_up=lambda peer: None,
            on_down=lambda peer: None,
            on_message=lambda peer, message: self._driver.received(peer, message),
        )
        self._driver: Driver

    async def run(self) -> None:
        """Work until the input ends."""
        rows = await self._database.load_rows()
        self._driver = self._make_driver(rows)
        server = Server(Nothing(self._validators.mesh_id), self._links, self._meters)
        await server.start(self._addresses[self._me])
        trusting = asyncio.create_task(self._links.admitted.run())
        work = asyncio.create_task(self._driver.run())
        self._links.dial({a: key for key, a in self._addresses.items() if key != self._me})
        gc.freeze()
        answering = asyncio.create_task(self._answer_commands())
        done, _ = await asyncio.wait((work, answering), return_when=asyncio.FIRST_COMPLETED)
        work.cancel()
        trusting.cancel()
        await self._driver.close()
        await server.stop()
        await self._links.close()
        await self._database.close()
        for task in done:
            task.result()

    def _make_driver(self, rows: dict[str, bytes]) -> Driver:
        members = [(key, MemberRecord(address, 1, 1)) for key, address in self._addresses.items()]
        # Initial members need no invitation.
        for validator in range(len(self._addresses)):
            for origin in make_origins(validator, len(self._addresses)):
                members.append((origin.member, MemberRecord("origin:1", 1, 1)))
        timeout_ms = int(self._timeout_s * 1000)
        replica = Replica.restore(
            Config(me=self._me, timeout_ms=timeout_ms),
            Ledger.genesis(self._validators.mesh_id, members, self._validators.keys),
            rows,
            sign=self._identity.sign,
            verify=verify,
        )
        config = AttestorConfig(validators=replica.validators, me=self._me)
        attestor = Attestor(config, rows, sign=self._identity.sign, verify=verify)
        self._voting = ValidatorsVoting(replica, attestor, rows)
        return Driver(
            self._step, worker=self, database=self._database, links=self._links, meters=self._meters
        )

    def _step(self, now: float, event: Any) -> list[Any]:
        return [] if isinstance(event, Tick) else self._voting.step(now, event)

    async def perform(self, call: Call[Any], feed: Callable[[Event], None]) -> None:
        raise AssertionError("there is no model")

    def notice(self, what: Notice | Decided) -> None:
        if isinstance(what, Decided) and isinstance(join := what.operation, Join):
            waiting = self._waiting.pop((join.member, join.time_ms), None)
            if waiting is not None and not waiting.done():
                waiting.set_result(time.monotonic())

    # --- commands ---------------------------------------------------------------------------------

    async def _answer_commands(self) -> None:
        reader = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        commands: dict[str, Callable[[dict[str, Any]], Awaitable[Any]]] = {
            "state": self._state,
            "latency": self._latency,
            "flood": self._flood,
            "roofline": self._roofline,
        }
        while line := await reader.readline():
            command = json.loads(line)
            print(json.dumps(await commands[command["do"]](command)), flush=True)

    async def _state(self, command: dict[str, Any]) -> dict[str, Any]:
        state = self._voting.replica.inspect()
        return {
            "links": len(self._links.connected),
            "view": state.view,
            "primary": state.primary.hex(),
            "active": state.active,
            "executed": state.executed,
            "refused": self._voting.refused(),
        }

    async def _submit(self, origin: Origin) -> tuple[float, float]:
        """Submit one operation; when it was submitted and when it was durably committed here."""
        name, operation = origin.operation(self._validators.mesh_id)
        self._waiting[name] = asyncio.get_running_loop().create_future()
        began = time.monotonic()
        self._driver.submit(operation)
        async with asyncio.timeout(PATIENCE_S):
            ended = await self._waiting[name]
        return began, ended

    async def _latency(self, command: dict[str, Any]) -> list[tuple[float, float]]:
        """One operation at a time."""
        return [await self._submit(self._origins[0]) for _ in range(command["count"])]

    async def _flood(self, command: dict[str, Any]) -> float:
        """Submit from all origins concurrently; returns the seconds per operation."""
        each = int(command["count"]) // len(self._origins)

        async def submit_repeatedly(origin: Origin) -> None:
            for _ in range(each):
                await self._submit(origin)

        began = time.monotonic()
        await asyncio.gather(*map(submit_repeatedly, self._origins))
        seconds = time.monotonic() - began
        return seconds / (each * len(self._origins))

    async def _roofline(self, command: dict[str, Any]) -> dict[str, float]:
        """Time each component of a commit separately; medians in milliseconds."""
        trips = [record.round_trip_ms for record in self._links.peers.values()]
        message = bytes(99)
        signature = self._identity.sign(message)
        fsyncs = []
        for number in range(PROBES):
            began = time.perf_counter()
            await self._database.put_meta("probe", number.to_bytes(8, "big"))
            fsyncs.append(time.perf_counter() - began)
        return {
            "round_trip_ms": _median(trips),
            "fsync_ms": 1e3 * _median(fsyncs),
            "sign_ms": 1e3 * _median(_times(lambda: self._identity.sign(message))),
            "verify_ms": 1e3 * _median(_times(lambda: verify(self._me, message, signature))),
        }


def _times(work: Callable[[], object]) -> list[float]:
    seconds = []
    for _ in range(PROBES):
        began = time.perf_counter()
        work()
        seconds.append(time.perf_counter() - began)
    return seconds


def _median(values: list[float]) -> float:
    ordered = sorted(values)
    return ordered[len(ordered) // 2] if ordered else 0.0


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    uvloop.run(Worker(Path(sys.argv[1]), int(sys.argv[2])).run())
