"""Connections through an HTTP proxy: the setting, its failures, and a mesh behind a real one."""

import asyncio
import base64
import signal
import stat
import subprocess
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress

import grpc
import pytest

from shoal.cli.doctor.doctor import examine
from shoal.cli.doctor.findings import Verdict
from shoal.cli.doctor.network_facts import ask_member
from shoal.cli.doctor.peer_checks import PeerFacts
from shoal.cli.doctor.proxy_checks import judge_proxy
from shoal.consensus.ledger.invitations import InvitedRole
from shoal.node.common.addresses import port_above, split_address
from shoal.node.common.errors import UNREACHABLE, UnreachableError, UserError
from shoal.node.common.proxy import PROXY_VARIABLE, Proxy, without_passwords
from shoal.node.identity.identity import Identity
from shoal.node.membership.contact_mesh import connected
from shoal.node.membership.follow import follower_proxy, keep_proxy
from shoal.node.membership.invitations import as_line
from shoal.node.membership.join import join_mesh
from shoal.node.network.channels import open_channel
from shoal.node.network.dial_back_messages import ask_to_look_back
from shoal.node.network.tls_probe import Sight, sight_of
from shoal.node.replication.handover import Estate, hand_over
from shoal.node.settings.node_settings import keep_settings, load_settings, write_settings
from shoal.node.telemetry.status_client import fetch_status
from tests.abuse.tls_table import MEMBER, OWN, place
from tests.node.event_loop import played, played_plainly
from tests.node.inviting import invitation_by
from tests.support.forks.python import send_signal
from tests.support.mesh import (
    QUICK,
    RunningNode,
    any_address,
    create_small_mesh,
    running,
    until,
    until_rebuilt,
)
from tests.support.processes import CONSENT, Process, command
from tests.support.tinyproxy import PASSWORD, SOURCE, USER, tinyproxy

SECRETS = (PASSWORD, base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode())


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("", None),
        ("proxy:3128", Proxy("proxy:3128")),
        (" HTTP://[::1]:3128/\n", Proxy("[::1]:3128")),
        ("http://CORP%5Cme:a%40b@proxy:80", Proxy("proxy:80", "CORP\\me:a@b")),
        ("http://me@corp:a/b#c?@proxy:80", Proxy("proxy:80", "me@corp:a/b#c?")),
    ],
)
def test_a_url_is_parsed(url, expected):
    assert Proxy.parse(url) == expected


@pytest.mark.parametrize(
    "url",
    ["https://me:{}@proxy:1", "http://me:{}@proxy", "me:{}", "{}@proxy:1", "me:{}@proxy:1/a.pac"],
)
def test_an_invalid_url_is_refused_without_quoting_it(url):
    with pytest.raises(UserError, match=r"flag for node\.proxy: a proxy's") as refused:
        load_settings(None, {"node.proxy": url.format(PASSWORD)})
    assert PASSWORD not in str(refused.value)


def test_the_password_is_only_in_files_that_others_cannot_read(tmp_path):
    url = f"http://{USER}:{PASSWORD}@proxy:1"
    write_settings(tmp_path, {"node.proxy": url})
    keep_settings(tmp_path)
    keep_proxy(tmp_path, url)
    assert [stat.S_IMODE(each.stat().st_mode) for each in tmp_path.iterdir()] == [0o600] * 3
    settings = load_settings(tmp_path)
    assert settings.node.http_proxy == Proxy("proxy:1", f"{USER}:{PASSWORD}")
    assert PASSWORD not in f"{settings!r} {settings.model_dump()} {settings.node.http_proxy}"
    words = ["--proxy", url, f"--proxy={url}", "--set", f"node.proxy={url}", "hub:a@b"]
    assert without_passwords(words) == [each.replace(url, "http://***@proxy:1") for each in words]


def test_a_followers_flag_overrides_the_environment_and_that_its_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("https_proxy", "http://ambient:1")
    assert follower_proxy(tmp_path, None) is None
    keep_proxy(tmp_path, "stored:1")
    assert follower_proxy(tmp_path, None) == Proxy("stored:1")
    monkeypatch.setenv(PROXY_VARIABLE, "variable:1")
    assert follower_proxy(tmp_path, None) == Proxy("variable:1")
    assert follower_proxy(tmp_path, "flag:1") == Proxy("flag:1")
    assert follower_proxy(tmp_path, "") is None


@asynccontextmanager
async def serving(handle, address=""):
    """Accept TCP connections at a loopback address, which is yielded."""
    address, tasks = address or any_address(), set()

    def accept(reader, writer):
        tasks.add(task := asyncio.create_task(handle(reader, writer)))
        task.add_done_callback(lambda _: writer.close())

    server = await asyncio.start_server(accept, *split_address(address))
    try:
        yield address
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@played
async def test_a_probe_passes_the_proxy_in_the_daemons_event_loop(tmp_path):
    async with place() as here:
        with tinyproxy(tmp_path) as real:
            sight = await sight_of(
                here.address, OWN.node_id, time.time(), 20, Proxy.parse(real.url)
            )
    assert sight is Sight.ANSWERS


async def channel_error(address, proxy):
    async with open_channel(address, OWN.node_id, None, proxy=proxy) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await ask_to_look_back(channel, 20)
    return failed.value.details()


@pytest.mark.parametrize(
    ("url", "target", "words", "is_final"),
    [
        ("{proxy}", "{node}", "requires authentication (HTTP 407)", True),
        ("clinic:wrong@{proxy}", "{node}", "rejected the user name or password", True),
        ("{url}", "{closed}", "allow only port 443", True),
        ("{url}", "{down}", "could not connect to", False),
        ("clinic:open-sesame@{closed}", "{node}", "cannot be reached (", False),
    ],
)
@played_plainly
async def test_joining_links_and_the_doctor_explain_a_failure(
    tmp_path, url, target, words, is_final
):
    async with place() as here:
        names = {"node": here.address, "down": any_address(), "closed": any_address()}
        with tinyproxy(tmp_path, [split_address(names[n])[1] for n in ("node", "down")]) as real:
            proxy = Proxy.parse(url.format(proxy=real.address, url=real.url, **names))
            address = target.format(**names)
            with pytest.raises(UserError) as refused:
                async with connected(address, OWN.node_id, proxy):
                    pass
            assert real.log.read_text().count("CONNECT 127") <= 1, "no password is tried twice"
            details = await channel_error(address, proxy)
            facts = await ask_member(OWN.node_id, address, MEMBER, time.time, proxy)
    assert words in str(refused.value) and words in proxy.explain(details, address)
    assert refused.value.exit_code == UNREACHABLE
    assert isinstance(refused.value, UnreachableError) != is_final, "only that is retried"
    finding = judge_proxy(proxy, [facts], {})
    if target == "{down}":
        assert finding.verdict is Verdict.NOT_CHECKED
    else:
        assert finding.verdict is Verdict.PROBLEM and words in f"{finding.what} {finding.fix}"
    assert not any(each in f"{refused.value} {details} {finding}" for each in SECRETS)


@played_plainly
async def test_the_proxy_gets_names_unresolved_and_escaped(monkeypatch):
    monkeypatch.setenv("no_proxy", "member.invalid")
    requests = []

    async def refuse(reader, writer):
        requests.append((await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n"))
        writer.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")

    targets = {"member.invalid:1": "member.invalid:1", "[::1]:1": "[::1]:1"}
    targets["a\r\nb c:1"] = "a%0D%0Ab%20c:1"
    async with serving(refuse) as address:
        for given, sent in targets.items():
            requests.clear()
            await sight_of(given, OWN.node_id, time.time(), 20, Proxy(address))
            await channel_error(given, Proxy(address))
            assert len(requests) >= 2
            assert {tuple(each[0].split()[:2]) for each in requests} == {("CONNECT", sent)}


@played_plainly
async def test_a_proxy_that_does_not_pass_tls_on_is_named():
    async def answer_itself(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await reader.read(1)
        writer.write(b"blocked by policy")

    async with serving(answer_itself) as address:
        facts = await ask_member(OWN.node_id, any_address(), MEMBER, time.time, Proxy(address))
        with pytest.raises(UnreachableError, match="inspects TLS"):
            async with connected(any_address(), OWN.node_id, Proxy(address)):
                pass
    assert "inspects TLS" in judge_proxy(Proxy(address), [facts], {}).fix


def test_the_doctor_suggests_the_setting_only_if_no_member_is_reached():
    silent, ambient = PeerFacts(bytes(32), "a:1", sight=Sight.SILENT), {"HTTPS_PROXY": PASSWORD}
    hint = judge_proxy(None, [silent], ambient)
    assert hint.verdict is Verdict.WARNING and "HTTPS_PROXY" in hint.what
    assert PASSWORD not in str(hint)
    reached = PeerFacts(bytes(32), "a:1", refusal="PERMISSION_DENIED")
    assert judge_proxy(None, [silent, reached], ambient).verdict is Verdict.FINE
    assert judge_proxy(None, [silent], {}).verdict is Verdict.FINE


def gate(sources, behind):
    """A handler that records each connection's source, and forwards it if `behind` is given."""

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
        writer.close()

    async def handle(reader, writer):
        sources.append(writer.get_extra_info("peername")[0])
        if behind:
            inner_reader, inner_writer = await asyncio.open_connection(*split_address(behind))
            try:
                await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))
            finally:
                inner_writer.close()

    return handle


@contextmanager
def started(log, *words):
    """Run a command in the background."""
    with log.open("wb") as file, subprocess.Popen(command(*words), stderr=file) as process:
        try:
            yield
        finally:
            send_signal(process, signal.SIGKILL)


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_members_behind_a_proxy_join_train_and_commit(tmp_path):
    """Every advertised address is a gate that records who connects. Only the validator's are open.

    One member is a real `shoal join` process, and reaches the other through the validator's relay.
    """
    [home] = create_small_mesh(tmp_path / "mesh", nodes=1)
    advertised, listen = load_settings(home).node.advertised, any_address()
    join_port, closed = any_address(), (any_address(), any_address())
    named = join_port.replace("127.0.0.1", "localhost")
    gates = {advertised: listen, join_port: port_above(listen, 100), **dict.fromkeys(closed, "")}
    sources = {address: [] for address in gates}
    directory = tmp_path / "hospital"

    async def story(real, stack):
        proxy = Proxy.parse(real.url)
        for address, behind in gates.items():
            await stack.enter_async_context(serving(gate(sources[address], behind), address))
        settings = {"node__listen": listen, "node__join_advertise": named, "node__proxy": real.url}
        [first] = await stack.enter_async_context(running([home], rounds=0, **settings))
        await until_rebuilt([first], 1)
        data = first.settings.train.data
        await join_mesh(
            named,
            tmp_path / "bank",
            listen=any_address(),
            advertise=closed[0],
            data=data,
            invitation=invitation_by(first),
            contact=first.id,
            flags={"node.proxy": real.url},
            proxy=proxy,
        )
        bank = RunningNode(tmp_path / "bank", load_settings(tmp_path / "bank", QUICK))
        await bank.start()
        stack.push_async_callback(bank.stop)
        words = ("join", named, "--token", as_line(invitation_by(first)), "--dir", directory)
        addresses = ("--listen", any_address(), "--advertise", closed[1], "--proxy", real.url)
        hospital = Process(directory, *words, "--data", data, *addresses, *CONSENT)
        stack.callback(hospital.kill)
        nodes = [first, bank]

        def has_started():
            assert hospital.alive, hospital.log.read_text()
            return (directory / "node.toml").exists()

        await until(has_started, nodes)
        identity = Identity.load(directory / "identity.key")
        me = identity.node_id
        await until(lambda: all(me in each.node.links.connected for each in nodes), nodes)
        assert bank.node.links.tunnels.relay_of(me) == first.id

        # Its own update is in a checkpoint, whose root it has rebuilt too.
        index = first.model.index
        await until(lambda: any(sender == me for sender, _ in index.settled.included), nodes)
        height, roots = first.height, {}
        while not (common := [each for each in roots if each >= height]):
            await asyncio.sleep(0.2)
            status = await fetch_status(str(directory))
            roots = {each.height: each.root for each in status.checkpoints if each.materialised}
        await until_rebuilt([first], common[0])
        assert roots[common[0]] == first.node.state.checkpoints[common[0]].root.hex()

        found = {each.check: each for each in (await examine(directory)).findings}
        assert found["proxy"].what == f"1 of 2 members reached through {real.address}"
        assert found["peers"].verdict is found["advertised"].verdict is Verdict.FINE
        await fetch_status(f"{first.id.hex()}@{advertised}", member=directory)

        token, copy = as_line(invitation_by(first, role=InvitedRole.FOLLOWER)), tmp_path / "copy"
        words = ("follow", named, "--token", token, "--dir", copy, "--no-serve")
        stack.enter_context(started(tmp_path / "copy.log", *words, "--proxy", real.url))
        await until(lambda: "follow.checkpoint" in (tmp_path / "copy.log").read_text(), nodes)

        estate = Estate((), {first.id: advertised}, copies=1)
        options = {"mesh_id": first.node.mesh_id, "limit_s": 60, "report": lambda _: None}
        assert not (await hand_over(estate, identity=identity, proxy=proxy, **options)).silent
        return str(status)

    async def run(real):
        async with AsyncExitStack() as stack:
            return await story(real, stack)

    with tinyproxy(tmp_path) as real:
        output = asyncio.run(run(real))
    assert all(set(each) == {SOURCE} for each in sources.values()), sources
    assert f"CONNECT {named} " in real.log.read_text()
    assert not any(each in output for each in SECRETS)
    files = [each for each in tmp_path.rglob("*") if each.is_file()]
    telling = {each.name for each in files if any(s.encode() in each.read_bytes() for s in SECRETS)}
    assert telling == {"node.toml", "node.toml.last", "proxy", "tinyproxy.conf"}
