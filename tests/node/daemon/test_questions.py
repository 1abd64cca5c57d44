"""What the model answered on its way stays, also over a restart."""

from unittest.mock import AsyncMock, Mock

from shoal.node.daemon.questions import KEPT, Questions
from tests.node.event_loop import played_plainly


@played_plainly
async def test_the_first_answer_and_the_newest_changes_are_kept():
    remember, trainer = AsyncMock(), AsyncMock(ready={"questions": [["Where?", "Here."]]})
    questions, restarted = Questions(remember), Questions(remember)
    for height in range(40):
        trainer.ask.return_value = Mock(answers=[f"answer {height // 2}"])
        await questions.ask(trainer, height, None)
    restarted.restore(remember.call_args.args[1])
    (example,) = restarted.examples
    assert (example.before, example.now) == ("answer 0", "answer 19")
    assert [each.height for each in example.answers] == [0, *range(0, 40, 2)[1 - KEPT :]]
