"""A mesh with masked sums, in real processes: members are killed in the middle of rounds."""

import asyncio
import os
import time
from dataclasses import replace

from structlog.testing import capture_logs

from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.audit import audit_checkpoint
from shoal.node.verify.verify import verify_checkpoint
from shoal.training.privacy.privacy import Privacy
from testing.mesh import RunningNode, found_mesh, running, until
from testing.processes import run_node, status
from tests.node.settings.test_mesh_parameters_story import joined

# With 16, five can be killed at once.
MEMBERS = int(os.environ.get("SHOAL_TEST_MEMBERS", "4"))
KILLED = (MEMBERS - 1) // 3
# How long anything may take. On few cores many processes need minutes to start.
PATIENCE_S = int(os.environ.get("SHOAL_TEST_PATIENCE_S", str(60 + 20 * MEMBERS)))
# Where many processes share few cores, training gives way to messages, and slow is not dead.
PATIENT = (
    "train.nice=19",
    "gossip.patience=8",
    "consensus.base_timeout_s=10",
    "consensus.candidate_timeout_s=20",
)
SETTINGS = PATIENT if MEMBERS > 4 else ()
MASKED = Privacy(mode="none", aggregation="masked")
MESH = {"local_steps": 4, "rounds_per_checkpoint": 1, "trust": False}


def sums(node) -> list[int]:
    """The heights at which sums were opened, with the number of their members."""
    return [(each["height"], each["members"]) for each in node.events("sum.opened")]


def wait_for(check, nodes, seconds: int = PATIENCE_S):
    """Wait until check() is true; returns how long that took."""
    began = time.monotonic()
    while not check():
        assert all(node.alive for node in nodes), nodes[0].log.read_text()[-2000:]
        assert time.monotonic() < began + seconds, nodes[0].log.read_text()[-2000:]
        time.sleep(0.2)
    return time.monotonic() - began


def test_sums_go_on_without_those_who_were_killed(tmp_path) -> None:
    homes = found_mesh(tmp_path, nodes=MEMBERS, privacy=MASKED, **MESH)
    nodes = [run_node(home, *SETTINGS) for home in homes]
    try:
        first, killed = nodes[0], nodes[MEMBERS - KILLED :]
        wait_for(lambda: any(count == MEMBERS for _, count in sums(first)), nodes)
        # Their updates are on their way: what they said may be in the sum that is opened next.
        for node in killed:
            node.kill()
        rest = nodes[: MEMBERS - KILLED]
        seen = sums(first)[-1][0]
        took = wait_for(lambda: sums(first)[-1][0] >= seen + 4, rest)
        print(f"{MEMBERS} members, {KILLED} killed: four more sums in {took:.1f} s")
        assert sums(first)[-1][1] == len(rest)
        # They come back, with the directories that they had.
        nodes[MEMBERS - KILLED :] = [run_node(node.directory, *SETTINGS) for node in killed]
        wait_for(lambda: sums(first)[-1][1] == MEMBERS, nodes)
        told = status(load_settings(homes[0]).node.inspect_listen)
        roots = {each.height: each.root for each in told.checkpoints}
        other = status(load_settings(homes[-1]).node.inspect_listen)
        same = [each for each in other.checkpoints if each.height in roots]
        assert same and all(each.root == roots[each.height] for each in same)
    finally:
        for node in nodes:
            node.stop()


def sums_at(node: RunningNode) -> list[frozenset[bytes]]:
    """A list that grows by the members of each sum that a node opens from now on."""
    found: list[frozenset[bytes]] = []
    node.model.on_anchor_change.append(lambda summed: found.append(summed.step.members))
    return found


def test_a_newcomer_gets_into_the_sums_and_an_audit_follows_them(tmp_path) -> None:
    def with_all_five() -> int:
        """The first checkpoint that took a sum of five updates; 0 if there is none yet."""
        opened = (line for line in lines if line["event"] == "sum.opened")
        return next((line["height"] for line in opened if line["members"] == 5), 0)

    async def story() -> None:
        async with running(
            found_mesh(tmp_path, nodes=4, privacy=MASKED, **MESH),
            rounds=0,
            retention__keep_whole=100,
        ) as nodes:
            sums = sums_at(nodes[0])
            await until(lambda: len(sums) >= 2, nodes)
            nodes.append(await joined(tmp_path / "fifth", nodes[0]))
            await until(lambda: with_all_five() > 0, nodes, seconds=120)
            # Its checkpoint is on the disk of the first node.
            await until(lambda: with_all_five() in nodes[0].rebuilt(), nodes)

    with capture_logs() as lines:
        asyncio.run(story())
    checkpoint = tmp_path / "node0" / "checkpoints" / str(with_all_five())
    assert verify_checkpoint(checkpoint).record.height == with_all_five()
    audit = audit_checkpoint(checkpoint)
    assert audit.reproduced, audit.problems
    assert len(audit.shares) == 5 and {round(each.percent) for each in audit.shares} == {20}


def test_wrong_shares_close_a_sum_and_not_the_mesh(tmp_path, monkeypatch) -> None:
    async def story() -> None:
        async with running(
            found_mesh(tmp_path, nodes=4, privacy=MASKED, **MESH), rounds=0
        ) as nodes:
            sums = sums_at(nodes[0])
            await until(lambda: len(sums) >= 1, nodes)
            liar = nodes[3].node.publisher.sender.member
            honest = liar.keys
            monkeypatch.setattr(
                liar, "keys", lambda *given: replace(honest(*given), seed_print=bytes(32))
            )
            # Rounds that began before are still right.
            await asyncio.sleep(2)
            seen, height = len(sums), nodes[0].height
            await until(lambda: nodes[0].height >= height + 3, nodes)
            assert len(sums) <= seen + 2
            monkeypatch.undo()
            seen = len(sums)
            await until(lambda: len(sums) >= seen + 2, nodes)

    asyncio.run(story())
