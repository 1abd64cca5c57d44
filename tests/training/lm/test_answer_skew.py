"""An instruction task gets short rounds if its answers are labels that differ between members."""

import json
from collections import Counter

import pytest

from shoal.node.storage.genesis import load_genesis
from shoal.training.lm.answer_skew import skew
from tests.node.creation.test_create_mesh import make
from tests.training.base_models import write_base
from tests.training.worker_process import TINY_MODEL

SECURE = {"privacy.mode": "none", "privacy.aggregation": "masked"}
DISJOINT = [["yes", "no"], ["red", "green"], ["cat", "dog"]]


def test_the_skew_is_zero_for_equal_shares_and_grows_with_the_number_of_disjoint_members():
    assert skew([Counter(a=10, b=30), Counter(a=5, b=15)]) == pytest.approx(0)
    assert skew([Counter({n: 20}) for n in range(4)]) == pytest.approx(3 / 4)
    assert skew([Counter(), Counter()]) is None


def test_one_frequent_answer_among_many_unique_ones_is_not_a_label():
    assert skew([Counter(range(60)), Counter(refusal=40)]) is None


@pytest.mark.parametrize(
    ("answers", "flags", "steps", "may_shorten"),
    [
        (DISJOINT, {}, 1, False),
        ([["yes", "no"]] * 3, {}, 0, True),
        (DISJOINT[:1], {}, 0, True),
        ([range(n, n + 60) for n in (100, 200)], {}, 0, False),
        (DISJOINT, {"mesh.local_steps": 5}, 5, False),
        # The genesis must not reveal whether the members' answers differ.
        (DISJOINT, SECURE, 0, True),
        ([["yes", "no"]] * 3, SECURE, 0, True),
    ],
)
def test_the_length_of_a_new_meshs_rounds(
    tmp_path, monkeypatch, answers, flags, steps, may_shorten
):
    # Otherwise so little data would already have the highest learning rate.
    monkeypatch.setattr("shoal.gossip.rule.run_plan.SMALL_DATA_TOKENS", 1)
    write_base(base := tmp_path / "base", {**TINY_MODEL, "initializer_range": 0.2})
    for index, own in enumerate(answers):
        rows = ({"prompt": f"Q{n}?", "completion": f"{own[n % len(own)]}."} for n in range(60))
        (tmp_path / f"{index}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = str(tmp_path / "{index}.jsonl")
    make(tmp_path / "mesh", nodes=len(answers), model=base, lora=True, data=data, flags=flags)
    mesh = load_genesis(tmp_path / "mesh/node0/genesis")[0].parameters
    assert (mesh.local_steps, mesh.short_rounds) == (steps, may_shorten)
    assert bool(mesh.round_wait_s) == (steps == 1)
    assert mesh.learning_rate == (2e-3 if steps == 1 else 1e-3)
