"""The reader of the command pipe stops at a line that is not a command, and says so."""

import os

import pytest

from shoal.training.worker.command_loop import Inbox, queue_commands


@pytest.mark.parametrize("line", [b'{"cmd": "rou', b'{"word": "trained"}', b"[1]"])
def test_an_invalid_line_ends_the_commands(line, capsys):
    inbox, (reading, writing) = Inbox(), os.pipe()
    with os.fdopen(writing, "wb") as pipe:
        pipe.write(b'{"cmd": "rest"}\n%b\n{"cmd": "clear"}\n' % line)
    queue_commands(inbox, reading)
    assert inbox.next_except_rounds() == {"cmd": "rest"}
    assert inbox.next_except_rounds() is None
    assert line.decode() in capsys.readouterr().err


def test_the_listener_gets_the_name_of_a_command_that_is_already_being_executed():
    inbox, heard = Inbox(), []

    def listen(name):
        # The command loop's thread may get this far first.
        inbox.next().pop("cmd")
        heard.append(name)

    inbox.on_put = listen
    inbox.put({"cmd": "share"})
    assert heard == ["share"]
