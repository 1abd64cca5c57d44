"""`shoal join` reads a newcomer's data as the mesh's task does, before it asks for membership."""

import asyncio
import json

import pytest

from shoal.node.common.errors import UserError
from shoal.node.membership.configure import join_and_configure
from shoal.node.membership.whom_to_ask import JoinTarget
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_genesis
from shoal.training.models.config import default_config
from tests.node.creation.test_create_mesh import make
from tests.node.inviting import invitation_by
from tests.support.mesh import any_address, running
from tests.training.tasks import tiny


def test_a_newcomer_learns_what_the_mesh_cannot_use(tmp_path):
    tiny.examples(tmp_path / "data", "text-classification")
    assert tiny.init(tmp_path, "bert") == 0
    (some := tmp_path / "some.csv").write_text("text,label\na,Red\nb,blue\nc,pink\nd,pink\ne,\n")
    (none := tmp_path / "none.csv").write_text("text,label\na,cat\nb,dog\n")
    directory = tmp_path / "new"

    async def story():
        async with running([tmp_path / "mesh/node0"], rounds=1) as (first,):
            target = JoinTarget(invitation_by(first), first.settings.node.join_listen, first.id)
            options = {"listen": any_address(), "advertise": "", "preset": None, "flags": {}}

            def join(data):
                return asyncio.to_thread(
                    join_and_configure, target, directory, data=str(data), agrees=True, **options
                )

            with pytest.raises(UserError, match=r'no label "cat".*its labels are blue, green, red'):
                await join(none)
            assert not (directory / "node.toml").exists()
            _, summary = await join(some)
            assert (
                summary[1] == "3 of 5 examples cannot be used; the mesh lacks the labels pink (2)"
            )
            with pytest.raises(UserError, match='no label "cat"'):
                await join(none)
            assert load_settings(directory).train.data == str(some)

    asyncio.run(story())


@pytest.mark.parametrize("has_data", [False, True])
def test_a_new_mesh_ignores_the_keys_of_older_formats(tmp_path, has_data):
    config = default_config() | {"shoal_data_rules": False, "shoal_by_epochs": True}
    (model := tmp_path / "config.json").write_text(json.dumps(config))
    (text := tmp_path / "a.txt").write_text("Some words. " * 2000)
    make(tmp_path / "mesh", nodes=1, model=model, **({"data": str(text)} if has_data else {}))
    genesis, _, _ = load_genesis(tmp_path / "mesh/node0/genesis")
    assert not genesis.recipe.fine_tunes
