"""The choice among adaptations, and the fit of a classifier's output layer."""

from types import SimpleNamespace

import torch

from shoal.training.adaptation.choice import Candidate, Choice
from shoal.training.tasks.own_output import Sample, rate_shift, refit


def chosen(losses, margin=0.0):
    """Offer candidates with these losses by fold, and return the names of the choices."""
    model = SimpleNamespace(module=torch.nn.Identity())
    workload = SimpleNamespace(mean_loss=lambda model, fold: model.losses[fold[0]])
    choice = Choice(SimpleNamespace(model=model, workload=workload), [[0], [1], [2], [3]])
    for name, model.losses in losses.items():
        choice.offer(Candidate(name, torch.zeros(1).clone), margin=margin)
    return choice.best.how, [each.how for each in choice.by_fold]


def test_a_fold_has_no_say_in_the_weights_that_score_it():
    best, by_fold = chosen({"shared": [1, 1, 1, 1], "lucky": [0, 1.1, 1.1, 1.1]})
    assert (best, by_fold) == ("lucky", ["shared", "lucky", "lucky", "lucky"])


def test_the_first_candidate_stays_unless_another_is_better_by_the_margin():
    assert chosen({"shared": [1] * 4, "same": [1] * 4, "broken": [torch.nan] * 4})[0] == "shared"
    assert chosen({"shared": [1] * 4, "lucky": [0, 1.1, 1.1, 1.1]}, margin=1)[0] == "shared"
    assert chosen({"shared": [1] * 4, "steady": [0.9, 0.8, 0.9, 0.9]}, margin=1)[0] == "steady"


def sample(rates, learned):
    """Return examples with these rates of labels, scored by a model that has learned others."""
    random = torch.Generator().manual_seed(0)
    labels = torch.multinomial(torch.tensor(rates), 2000, True, generator=random)
    features = 1.5 * torch.eye(3)[labels] + torch.randn(2000, 3, generator=random)
    return Sample(features, 1.5 * features + torch.tensor(learned).log(), labels)


def test_rates_that_the_model_has_learned_are_not_added_again():
    rates = [0.9, 0.05, 0.05]
    even, alike = sample(rates, [1 / 3] * 3), sample(rates, rates)
    counts = even.labels.bincount().float()
    assert rate_shift(even, counts)[1] < -2.4
    assert rate_shift(alike, counts).abs().max() < 0.4


def test_a_refitted_layer_learns_that_a_site_swaps_two_labels():
    usual = sample([1 / 3] * 3, [1 / 3] * 3)
    swapped = usual._replace(labels=torch.tensor([1, 0, 2])[usual.labels])
    weight, bias = refit(swapped, 8.0)
    logits = swapped.logits + swapped.features @ weight.T + bias
    assert (logits.argmax(1) == usual.logits[:, [1, 0, 2]].argmax(1)).float().mean() > 0.95
