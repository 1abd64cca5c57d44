"""The benchmark's own scorer of answers in JSON, and the table of a job."""

import numpy as np
import pytest

from benchmarks.federated.extraction import judged
from benchmarks.federated.results import Results, key_of
from benchmarks.federated.rows import ROWS
from benchmarks.federated.table import job_table

REFERENCE = '{"service": "card", "problem": "fee"}'


@pytest.mark.parametrize(
    ("answer", "row"),
    [
        ('{"problem":"fee","service":"card"}', (4, 4, 0)),
        ('{"service": "cash", "problem": "fee", "amount": 3}', (2, 5, 0)),
        ('{"service": "card", "problem": ', (0, 2, 1)),
        ('"card"', (0, 2, 1)),
    ],
)
def test_fields_count_only_in_a_valid_object(answer, row):
    assert judged(answer, REFERENCE) == row


def test_differences_from_the_job_are_paired(tmp_path):
    row, results = ROWS["banking77-json"], Results(tmp_path / "results.jsonl")
    learner = row.workload.learner
    for method, right in (("shoal", 50), ("pooled", 50), ("alone0", 40)):
        scored = np.array([(4 * (n < right), 4, 0) for n in range(100)], float)
        figures = {"value": learner.value(scored), "standard_error": 0.05, "cpu_s": 9}
        results.add(key_of(row, method) | {"seed": 0} | figures | learner.details(scored))
    lines = [each.strip("| ").split(" | ") for each in job_table(row, results).splitlines()]
    assert lines[3][1:] == ["100.0", "50.0", "5.0", "0.0", "0.0", "9"]
    assert lines[4][4] == "10.0" and float(lines[4][5]) == pytest.approx(3.0, abs=0.2)
    assert lines[5][2] == "not run"
