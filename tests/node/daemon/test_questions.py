"""What the model answered on its way stays, also over a restart."""

from unittest.mock import AsyncMock

from shoal.node.daemon.questions import KEPT, Questions
from shoal.node.daemon.trainer import Answered, TrainerProcess
from tests.node.event_loop import played_plainly
from tests.support.fakes import fake


@played_plainly
async def test_the_first_answer_and_the_newest_changes_are_kept():
    remember, trainer = AsyncMock(), fake(TrainerProcess, ask=AsyncMock())
    trainer.ready = {"questions": [["Where?", "Here."]]}
    questions, restarted = Questions(remember), Questions(remember)
    for height in range(40):
        trainer.ask.return_value = Answered([f"answer {height // 2}"], 0.0)
        await questions.ask(trainer, height, None)
    restarted.restore(remember.call_args.args[1])
    (example,) = restarted.examples
    assert (example.before, example.now) == ("answer 0", "answer 19")
    assert [each.height for each in example.answers] == [0, *range(0, 40, 2)[1 - KEPT :]]
