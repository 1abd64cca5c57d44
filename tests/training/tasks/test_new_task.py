"""The recipe for a new built-in task in docs/contributing.md works as it is written."""

import json
import re
from pathlib import Path

from shoal.cli.main import main
from shoal.node.daemon.daemon import worker_configuration
from shoal.node.settings.node_settings import load_settings
from shoal.node.storage.genesis import load_genesis
from shoal.training import tasks
from shoal.training.session import TrainingSession
from shoal.training.settings import SessionConfig
from shoal.training.tasks.registry import TASKS
from tests.training.tasks.tiny import PHRASES, init

PAGE = (Path(__file__).parents[3] / "docs" / "contributing.md").read_text()


def test_a_task_is_one_file_and_one_line(tmp_path, monkeypatch, capsys):
    recipe = PAGE.partition("## Add a built-in task")[2]
    code, line = re.search(r"```python\n(.*?)```.*?line `(.*?),`", recipe, re.DOTALL).groups()
    (tmp_path / "language_id.py").write_text(code)
    monkeypatch.setattr(tasks, "__path__", [*tasks.__path__, str(tmp_path)])
    ((name, location),) = json.loads("{" + line + "}").items()
    monkeypatch.setitem(TASKS, name, location)
    rows = (f"{' '.join(words)},{words[1]}" for words in PHRASES)
    (tmp_path / "rows.csv").write_text("\n".join(["sentence,lang", *rows]))

    assert init(tmp_path, "bert", "--task", name, data="rows.csv") == 0
    node = tmp_path / "mesh" / "node0"
    genesis, anchor, _ = load_genesis(node / "genesis")
    assert genesis.workload.labels == ("blue", "green", "red")
    config = SessionConfig.from_json(worker_configuration(load_settings(node), genesis))
    assert 0 <= TrainingSession(config).evaluate(anchor.to_weights())["accuracy"] <= 1
    capsys.readouterr()
    preview = ["data", str(tmp_path / "rows.csv"), "--model", str(tmp_path / "base")]
    assert main([*preview, "--task", name]) == 0
    assert f"task:      {name}" in capsys.readouterr().out
