"""Canaries in one member's data, and all that a peer, a follower and an outsider receive."""

import asyncio
import json
import re
from contextlib import closing, suppress
from dataclasses import dataclass, fields
from itertools import cycle, islice
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message
from PIL import Image

from shoal.aggregation.rules.rule import KEYS_TOKENS
from shoal.cli.main import main
from shoal.consensus.ledger.invitations import InvitedRole
from shoal.gossip.delta import DeltaHeader
from shoal.node.common.free_ports import free_ports
from shoal.node.daemon import trainer_process
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.daemon.trainer import Evaluated, TrainerProcess, TrainingFailed
from shoal.node.membership.follow import begin_following
from shoal.node.network.channels import open_channel
from shoal.node.network.checked_stubs import strict_stub
from shoal.node.settings import disclosures
from shoal.node.settings.disclosures import DISCLOSURES, Disclosed, disclosure_table
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.checkpoint_dirs import CARD
from shoal.node.storage.genesis import Genesis, load_genesis
from shoal.node.telemetry.status_client import StatusReply, ask_status
from shoal.proto.mesh_pb2 import FetchRequest
from shoal.training.privacy.settings import SHARD_TOKENS, public_mean
from shoal.training.scores import RARE_BELOW, Score
from shoal.training.tasks.registry import TASKS
from tests.node.inviting import invitation_by
from tests.support.forks.python import PYTHON
from tests.support.mesh import QUICK, MadeUpTraining, RunningNode, running, until
from tests.training.tasks import tiny
from tests.training.tasks.test_table_tasks import CASES

TEXT, FILE, FOLDER, ERROR, LABEL = (
    f"canary{each}" for each in ("text", "file", "folder", "error", "label")
)
ROWS = (317, 170, 190)
# Speech is slow, and a classifier needs a label that is not rare in its validation data.
TIMES = {"automatic-speech-recognition": 0.1, "text-classification": 3}
CAUSAL, MASKED, IMAGES, SPEECH = (
    "causal",
    "masked",
    "image-classification",
    "automatic-speech-recognition",
)
MODELS = {CAUSAL: "llama", IMAGES: "vit", SPEECH: "whisper", "text2text-generation": "t5"}
TABLES = {
    **tiny.TABLES,
    **{task: case[:2] for task, case in CASES.items()},
    "token-classification": ("tokens,tags", "{0} {1} {2},O B-{1} O O"),
    CAUSAL: ("text", "{0} {1} {2}"),
    MASKED: ("text", "{0} {1} {2}"),
}
DP, SECURE = ["privacy.steps=60", "privacy.lot=16"], ["privacy.secure_aggregation=true"]
MODES = {"plain": [], "dp": DP, "secure": [*SECURE, "privacy.mode=none"], "both": [*DP, *SECURE]}
WITH_DP = (
    CAUSAL,
    *(task for task in TASKS if task.endswith("classification") and "token" not in task),
)
SCENARIOS = [
    (task, mode)
    for task in (CAUSAL, MASKED, *TASKS)
    for mode in MODES
    if mode in ("plain", "secure") or task in WITH_DP
]


@dataclass
class Seen:
    """What left the member with the canaries, and the size of its data."""

    size: int
    sizes: list[int]
    genesis: Genesis
    statuses: list[StatusReply]
    headers: list[DeltaHeader]
    is_masked: bool
    card: str
    # The files of the peer and of the follower, the replies, and the card.
    blobs: list[bytes]
    outsider: list[bytes]


def write_data(folder, task, member):
    """Most examples of the first member have one label, and three have the canary as theirs."""
    folder.mkdir(parents=True)
    count = int(ROWS[member] * TIMES.get(task, 1))
    lines = []
    for number, (article, colour, thing) in enumerate(islice(cycle(tiny.PHRASES), count)):
        if member == 0:
            colour = LABEL if number < 3 else colour if number % 4 == 0 else "red"
        word, name = (TEXT, FILE) if member == 0 else ("word", "file")
        path = folder / colour / f"{name}{number}"
        if task in TABLES:
            row = TABLES[task][1].replace("SCORE", str(len(colour) + number / 317))
            lines.append(row.format(article, colour, f"{thing} {word}{member}x{number}"))
            continue
        path.parent.mkdir(exist_ok=True)
        if task == IMAGES:
            Image.new("RGB", (16, 16), (member, *divmod(number, 256))).save(f"{path}.png")
        else:
            Path(f"{path}.wav").write_bytes(tiny.tone(300 + number, 0.1))
            Path(f"{path}.txt").write_text(word)
    if lines:
        (folder / f"{name}.csv").write_text("\n".join([TABLES[task][0], *lines]))


def create(place, task, mode, *more):
    for member in range(len(ROWS)):
        write_data(place / FOLDER / f"data{member}", task, member)
    model = tiny.pretrained(place / FOLDER / "base", MODELS.get(task, "bert"))
    settings = [
        each
        for each in MODES[mode]
        if each != "privacy.lot=16" or task not in (IMAGES, "text-classification")
    ]
    options = [f"--set={each}" for each in (*settings, "train.sequence=8", *more)]
    options += ["--task", task] * (task in TASKS)
    if mode != "plain" and task.endswith("classification"):
        options += ["--labels", ",".join([*tiny.COLOURS, LABEL, *["tool"] * ("multi" in task)])]
    words = (
        "init", place / FOLDER / "mesh", "--nodes", len(ROWS), "--port", free_ports(len(ROWS))[0],
        "--model", model, "--data", place / FOLDER / "data{index}", *options,
    )  # fmt: skip
    assert main([*map(str, words)]) == 0
    return [place / FOLDER / "mesh" / f"node{member}" for member in range(len(ROWS))]


class RealNode(RunningNode):
    """A node with a real training process."""

    async def start_with(self, child):
        genesis, _, _ = load_genesis(self.directory / "genesis")
        self.training = TrainerProcess(child, genesis.schema.layout.total)
        await self.training.start(worker_configuration(self.settings, genesis))
        self.has_trained, next_result = asyncio.Event(), self.training.next_result

        async def noted_result():
            result = await next_result()
            self.has_trained.set()
            return result

        self.training.next_result = noted_result
        await self.start()

    def make_training(self, parameters, seed):
        return self.training


def hold_rounds(monkeypatch, released):
    """On a busy machine, the made-up peers would end the run before the member's first round."""
    next_result = MadeUpTraining.next_result

    async def held_result(self):
        await released.wait()
        return await next_result(self)

    monkeypatch.setattr(MadeUpTraining, "next_result", held_result)


async def as_outsider(node):
    """Return the replies to every kind of request on the join port and on the member port."""
    mesh_id, replies, height = node.node.mesh_id, [], node.height
    parts = await node.node.genesis.listing()
    wants = [
        *({name: {}} for name in ("genesis", "contacts", "epochs")),
        *({name: at} for name in ("describe", "holdings", "delta_log") for at in (0, height)),
        *({"chunk": {"address": each}} for each in (parts.addresses[0], parts.addresses[-1])),
    ]
    described = await node.node.holdings.describe(0)
    wants.append({"chunk": {"height": described.height, "address": described.addresses[0]}})
    for address in (node.settings.node.join_listen, node.settings.node.listen):
        async with open_channel(address, node.id, None) as channel:
            for want in wants:
                with suppress(grpc.aio.AioRpcError):
                    async for chunk in strict_stub(channel).Fetch(
                        FetchRequest(mesh_id=mesh_id, **want)
                    ):
                        replies.append(chunk.SerializeToString())
    return replies


async def observe(directories, follower, child, monkeypatch, *, to_the_end):
    member = RealNode(directories[0], load_settings(directories[0], QUICK))
    await member.start_with(child)
    hold_rounds(monkeypatch, member.has_trained)
    state, statuses = member.node.state, []
    try:
        async with running(directories[1:], rounds=0) as peers:
            peer, everyone = peers[0], [member, *peers]
            for each in peers:
                each.training.step_seconds = 0.01

            def headers():
                return [each for each in peer.headers if each.sender == member.id]

            async def ask():
                await until(lambda: member.id in peer.node.links.connected, everyone)
                for brief in (False, True):
                    channel = peer.node.links.channel(member.id)
                    statuses.append(await ask_status(channel, member.id.hex(), brief=brief))

            await until(lambda: state.facts.held_out_height and peer.rebuilt(), everyone)
            # The made-up peers can certify a checkpoint before the member's first update arrives.
            await until(lambda: any(n.spent or n.tokens > KEYS_TOKENS for n in headers()), everyone)
            if to_the_end:
                await until(lambda: state.validation.stage in ("collected", "exchanged"), everyone)
            await ask()
            invitation = invitation_by(member, role=InvitedRole.FOLLOWER)
            address = member.settings.node.join_listen
            await begin_following(address, follower, invitation=invitation, contact=member.id)
            outsider = await as_outsider(member)
            error = f"{ERROR}: {state.settings.train.data}"
            member.training._rounds.put_nowait(TrainingFailed(error))
            await until(lambda: state.has_stopped_training, everyone)
            # A run that has ended asks for no further round.
            state.facts.state = state.facts.state if state.has_failed else f"failed: {error}"
            await ask()
            assert ERROR in member.node.status().training.state
            ledger = peer.node.member.replica.ledger
    finally:
        await member.stop()
    card = (directories[0] / CARD).read_text()
    # The peer's settings and run logs have its own paths, which are beside the member's.
    files = (n for each in (directories[1], follower) for n in each.rglob("*") if n.is_file())
    received = [n for n in files if not n.name.startswith("node.toml") and "runs" not in n.parts]
    return Seen(
        size=state.shard_tokens,
        sizes=[each.shard_tokens for each in ledger.members.values()],
        genesis=state.genesis,
        statuses=statuses,
        headers=headers(),
        is_masked=not peer.model.rule.is_open,
        card=card,
        blobs=[
            *map(Path.read_bytes, received),
            *(n.SerializeToString() for n in statuses),
            card.encode(),
        ],
        outsider=outsider,
    )


def paths_in(message, prefix):
    for field, value in message.ListFields():
        path = f"{prefix}.{field.name}"
        if field.message_type is None or field.message_type.name.endswith(
            ("Entry", "MeshParameters")
        ):
            yield path
        else:
            for each in [value] if isinstance(value, Message) else value:
                yield from paths_in(each, path)


def findings(seen):
    """Return the fields that were received, and the entries whose information was, by name."""
    genesis, document = seen.genesis, json.loads(seen.genesis.document)
    has_noise = any(each.spent for each in seen.headers)
    is_exact = seen.size in seen.sizes or re.search(r"[\d,]+ training \w+ in total", seen.card)
    information = {
        "label names": any(LABEL.encode() in blob for blob in seen.blobs),
        "each update": not (seen.is_masked or has_noise),
        "each noisy update": has_noise and not seen.is_masked,
        "masked updates": seen.is_masked,
        "dataset size": is_exact,
        "mean dataset size": not is_exact and {*seen.sizes} != {SHARD_TOKENS},
        "masked dataset size": getattr(genesis.rule, "is_weighted", False),
        # With differential privacy, the newest is used (test_site_policy.py).
        "the best checkpoint": not has_noise,
    }
    found = {name for name, is_found in information.items() if is_found}
    found |= {path for each in seen.statuses for path in paths_in(each, "status")}
    found |= {
        f"header.{n.name}"
        for n in fields(DeltaHeader)
        if any(getattr(h, n.name) for h in seen.headers)
    }
    found |= {f"genesis.{key}" for key in document} | {
        f"genesis.founders.{key}" for key in document["founders"][0]
    }
    # These fields of the recipe follow from the initial members' data.
    found |= {f"genesis.recipe.{key}" for key in ("batch", "head_step") if document["recipe"][key]}
    return found | {f"config.{key}" for key in document["model"] if key.startswith("shoal_")}


def undeclared(seen):
    disclosed = Disclosed(seen.genesis.privacy)
    return findings(seen) - disclosed.paths - {each.name for each in disclosed.entries}


async def with_accuracy(self, tag, weights, *, full=False):
    """A secure sum needs the same metrics from all members."""
    return Evaluated(Score({"loss": 1.0, "accuracy": 0.5}, count=100), 0.0)


@pytest.fixture
def child(monkeypatch):
    monkeypatch.setattr(trainer_process, "FORKS", False)
    monkeypatch.setattr(trainer_process, "WORKER", (PYTHON, "-m", "shoal.training.worker"))
    with closing(trainer_process.TrainerChild(1)) as child:
        yield child


@pytest.mark.parametrize(("task", "mode"), SCENARIOS)
@pytest.mark.slow
def test_only_what_is_declared_leaves_a_member(tmp_path, monkeypatch, child, task, mode):
    # These meshes disclose every entry of their mode, some of them only at the end of a run.
    is_complete = task == "text-classification"
    monkeypatch.setattr(MadeUpTraining, "evaluate", with_accuracy)
    has_end = mode in ("plain", "secure") and task != MASKED
    directories = create(
        tmp_path,
        task,
        mode,
        *["mesh.epochs=1"] * has_end,
        *["mesh.local_steps=2"] * (not is_complete),
    )
    follower, to_the_end = tmp_path / "follower", is_complete and has_end
    seen = asyncio.run(observe(directories, follower, child, monkeypatch, to_the_end=to_the_end))

    assert not undeclared(seen)
    for canary in (TEXT, FILE, FOLDER, ERROR, *[LABEL] * (not seen.genesis.workload.labels[1:])):
        assert not any(canary.encode() in blob for blob in seen.blobs), canary
    assert all(len(each) < 24 and b'{"format": 8}' in each for each in seen.outsider)
    for status in seen.statuses:
        counts = [each.references for score in status.scores for each in score.labels]
        assert not any(0 < count < RARE_BELOW for count in counts)
        assert LABEL.encode() not in status.SerializeToString()
    if mode != "plain":
        assert len({*seen.sizes}) == 1 and public_mean(seen.sizes) in (seen.sizes[0], 10**6)
    for key, value in seen.genesis.model_config.items():
        assert not (key.startswith("shoal_") and isinstance(value, float)) or value == float(
            f"{value:.3g}"
        )

    # Only the sliced rounds of a large model have such a check.
    entries = [n for n in Disclosed(seen.genesis.privacy).entries if "a check" not in n.name]
    # Only a job states rough sizes (tests/jobs/test_consent.py).
    entries = [n for n in entries if n.name != "rough dataset size"]
    # Only harm leads to objections (tests/integration/test_harmful_members.py).
    entries = [n for n in entries if n.name != "objections"]
    for entry in entries if is_complete else ():
        monkeypatch.setattr(disclosures, "DISCLOSURES", [n for n in DISCLOSURES if n is not entry])
        assert undeclared(seen), f'nothing shows that "{entry.name}" is disclosed'


def test_a_mesh_cannot_be_created_with_an_undeclared_key(tmp_path, monkeypatch, capsys):
    kept = [each for each in DISCLOSURES if each.name != "data statistics"]
    monkeypatch.setattr(disclosures, "DISCLOSURES", kept)
    with pytest.raises(AssertionError):
        create(tmp_path, "text-regression", "secure")
    assert "is not a declared disclosure" in "".join(capsys.readouterr())


def test_the_manual_has_the_list():
    page = Path(__file__).parents[3] / "docs" / "reference" / "privacy.md"
    assert disclosure_table() in page.read_text()
