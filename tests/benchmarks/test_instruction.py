"""Baselines can train an instruction task in Shoal's order of examples."""

from itertools import islice

from benchmarks.federated.learner import IGNORED
from benchmarks.federated.pretrained import Instruction, text_tensors


def test_an_epoch_has_each_example_once_and_each_batch_has_all_answers():
    encoded = [text_tensors([index, 0], [IGNORED, index // 5]) for index in range(20)]
    learner = Instruction("unused", epochs=1, batch=4)
    epoch = [*islice(learner.training_batches(encoded, seed=0), 5)]
    assert all(sorted(batch["labels"][:, 1].tolist()) == [0, 1, 2, 3] for batch in epoch)
    assert len({int(each) for batch in epoch for each in batch["input_ids"][:, 0]}) == 20
