"""What an account learns that cannot read the node's directory."""

import asyncio
import stat
from contextlib import aclosing

import pytest
from google.protobuf.descriptor import FieldDescriptor

from shoal.jobs.network import inspection
from shoal.node.common.owner import TOKEN_NAME, make_private, mode_warnings
from shoal.node.network.public_replies import PUBLIC, public
from shoal.node.telemetry.status_client import fetch_status, watch_status
from shoal.proto import inspect_pb2
from tests.support.mesh import create_small_mesh, running

CANARY = "Erika Muster"
# Fields that may quote a cell, a path or an error.
PRIVATE = {"warnings", "fallbacks", "last_error", "evidence", "dominant_label", "question"}
PRIVATE |= {"wanted", "before", "now", "text", "detail", "description", "reason"}


def filled(message):
    """Set every text in a reply, at any depth."""
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.type == FieldDescriptor.TYPE_STRING:
            text = CANARY if field.name in PRIVATE else "word"
            value.append(text) if field.is_repeated else setattr(message, field.name, text)
        elif field.message_type and not field.message_type.GetOptions().map_entry:
            filled(value.add() if field.is_repeated else value)
    return message


def test_no_reply_keeps_a_cell_a_path_or_an_error():
    status = filled(inspect_pb2.StatusReply())
    status.training.state, status.training.loss = f"failed: {CANARY}", 2.0
    for each in (status.training, status.validation, status.validation.by_member[0]):
        each.metrics.add(name=f"f1/{CANARY}")
    for reply, listed in (
        (status, PUBLIC),
        (filled(inspect_pb2.ListJobsReply()), inspection.PUBLIC),
    ):
        assert CANARY in str(reply) and CANARY not in str(public(reply, listed))
    assert (status.training.state, status.training.loss) == ("failed", 2.0)
    assert [each.name for each in status.validation.metrics] == [status.peers[0].name] == ["word"]
    for name, fields in (PUBLIC | inspection.PUBLIC).items():
        assert {*fields.split()} <= {*getattr(inspect_pb2, name).DESCRIPTOR.fields_by_name}


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_a_node_closes_its_directory_and_tells_errors_only_to_its_owner(tmp_path):
    (home,) = create_small_mesh(tmp_path / "mesh", nodes=1)
    assert mode(home) == 0o700
    home.chmod(0o755)

    async def story():
        async with running([home], rounds=1) as (node,):
            assert (mode(home), mode(home / TOKEN_NAME)) == (0o700, 0o600)
            address = node.settings.node.inspect_listen
            for target, is_shown in ((str(home), True), (address, False)):
                async with aclosing(watch_status(target)) as stream:
                    for reply in (await anext(stream), await anext(stream)):
                        # The advice to back up the key names the directory.
                        assert reply.node_id and (str(home) in str(reply)) == is_shown
            (tmp_path / TOKEN_NAME).write_text("0" * 48)
            assert not (await fetch_status(address, home=tmp_path)).warnings

    asyncio.run(story())


@pytest.mark.parametrize(("before", "after"), [(0o2775, 0o2700), (0o1777, 0o1777)])
def test_a_shared_directory_is_left_alone_and_reported(tmp_path, before, after):
    tmp_path.chmod(before)
    make_private(tmp_path)
    assert (mode(tmp_path), len(mode_warnings(tmp_path))) == (after, before == after)
