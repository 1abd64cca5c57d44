"""examples/hospitals in a small form: what its page claims, with a model that knows nothing."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.serving.models import SMALL
from tests.training.base_models import write_base

SCRIPT = Path(__file__).parents[2] / "examples" / "hospitals" / "run.py"


def test_three_hospitals_and_a_ward(tmp_path: Path) -> None:
    for library in ("dp_accounting", "peft", "xllamacpp"):
        pytest.importorskip(library, reason="an extra is not installed")
    model, place = tmp_path / "model", tmp_path / "run"
    write_base(model, {**SMALL, "architectures": ["LlamaForCausalLM"]})
    command = [sys.executable, SCRIPT, model, "--directory", place, "--rounds", "3", "--lot", "8"]
    command += ["--questions", "9"]
    found = subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=280)
    facts = json.loads(found.stdout)
    assert facts["behind_firewalls"] == 2, "the others' connections to them are carried"
    assert facts["sums"] > 0, "members saw sums alone"
    assert 0 < max(facts["epsilon_spent"]) <= 8
    assert facts["follower_height"] == facts["checkpoints"], "it has the last model"
    assert facts["questions"] == len(facts["said"]) == 9
    assert facts["exported_bytes"] > 0
    notes = (place / "notes0.csv").read_text()
    logs = "".join(log.read_text() for log in place.glob("*.log"))
    assert "heartburn" in notes and "heartburn" not in logs
