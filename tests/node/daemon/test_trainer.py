"""The node's end of the training process."""

import asyncio
import json
import os
import tempfile
from pathlib import Path

import pytest

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.node.daemon.trainer import RoundResult, TrainerProcess, TrainingFailed


class Child:
    """A training process that says two things, and one more when it ends."""

    def __init__(self) -> None:
        self.memory = tempfile.TemporaryFile()  # noqa: SIM115
        self._inputs, commands = os.pipe()
        events, self._outputs = os.pipe()
        self.commands, self.events = os.fdopen(commands, "wb"), os.fdopen(events, "rb")
        self.say(event="text", shard_tokens=1)
        self.say(event="ready", step_tokens=1)

    def say(self, **event: object) -> None:
        os.write(self._outputs, json.dumps(event).encode() + b"\n")

    def end(self) -> None:
        self.say(event="error", message="out of memory")
        os.close(self._outputs)

    def wait(self) -> None:
        os.close(self._inputs)


def test_nobody_waits_for_an_answer_of_a_process_that_has_ended() -> None:
    async def story() -> None:
        child = Child()
        trainer = TrainerProcess(child, size=8)
        await trainer.start({})
        await trainer.shard_tokens()
        await trainer.started()
        asked_before = asyncio.ensure_future(trainer.evaluate("1", Path("weights")))
        await asyncio.sleep(0)
        child.end()
        with pytest.raises(TrainingFailed, match="out of memory"):
            await asked_before
        with pytest.raises(TrainingFailed, match="out of memory"):
            await trainer.sparsify(RoundResult(1, 1.0, 5, 50, 1.0), MeshParameters(), None)
        await trainer.stop()

    asyncio.run(asyncio.wait_for(story(), 20))
