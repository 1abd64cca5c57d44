"""Robust mixing: limits on how far neighbours can pull a node's model if some are Byzantine.

A node mixes by adding a pull, F({(W_ij, z_j)}) with z_j = x_j - x_i; without attackers the pull is
sum_j W_ij z_j. The robust rules bound the influence of Byzantine neighbours of total weight b:

    CS+               sum_j W_ij z_j min(1, tau / |z_j|),  tau = |z| at cumulative weight w - 2b
    ClippedGossip     the same with  tau^2 = (1/b) sum_{j among the closest 1-b} W_ij |z_j|^2

where distances ascend and w is the weight of all neighbours. Both use one norm over the whole
model: with a norm per tensor an attacker could hide in a small one. Rules per coordinate (median,
trimmed mean) are left out because most values of a sparse message are zero, which makes them
useless.

Source: CS+ from Gaucher, Dieuleveut & Hendrikx (2024), "Unified breakdown analysis for Byzantine
robust gossip"; ClippedGossip, with its practical radius, from He, Karimireddy & Jaggi (2022).
"""

from collections.abc import Callable

import torch

# (differences float32 [k, P], weights float64 [k]) -> float32 [P]
Pull = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
PULLS = ("none", "cs+", "clipped-gossip")


def plain_pull(differences: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """sum_j W_ij z_j, as in D-PSGD."""
    return weights.to(differences.dtype) @ differences


def cs_plus(differences: torch.Tensor, weights: torch.Tensor, *, budget: float) -> torch.Tensor:
    """Clip every neighbour to a radius that is certain to contain some honest ones.

    `budget` is the weight b of the neighbours that may be Byzantine. If 2b reaches the total
    weight, there may be no honest majority, and the pull is zero.
    """
    distances = differences.norm(dim=1)
    ascending, order = torch.sort(distances)
    within = torch.cumsum(weights[order], 0) <= weights.sum() - 2.0 * budget + 1e-9
    inside = int(within.sum())
    radius = ascending[inside - 1] if inside else torch.zeros(())
    return _clipped(differences, distances, weights, radius)


def clipped_gossip(
    differences: torch.Tensor, weights: torch.Tensor, *, budget: float
) -> torch.Tensor:
    """Clip to the spread of the closest neighbours, without the farthest ones of weight `budget`.

    The node itself counts as the closest, at distance zero, with the weight that its neighbours
    leave.
    """
    assert budget > 0.0, "without Byzantine neighbours there is nothing to clip"
    distances = differences.norm(dim=1)
    ascending, order = torch.sort(distances)
    own = 1.0 - weights.sum()
    within = own + torch.cumsum(weights[order], 0) <= 1.0 - budget + 1e-9
    spread = (weights[order] * ascending.double() ** 2)[within].sum()
    return _clipped(differences, distances, weights, torch.sqrt(spread / budget))


def robust_pull(rule: str, *, num_byzantine: int) -> Pull:
    """Return the named rule for at most `num_byzantine` Byzantine neighbours.

    b is the sum of the `num_byzantine` largest weights.
    """
    assert rule in PULLS, "a pull has one of the names of PULLS"
    if rule == "none" or num_byzantine == 0:
        return plain_pull
    chosen = cs_plus if rule == "cs+" else clipped_gossip

    def pull(differences: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
        heaviest = torch.topk(weights, min(num_byzantine, len(weights))).values
        return chosen(differences, weights, budget=float(heaviest.sum()))

    return pull


def _clipped(
    differences: torch.Tensor,
    distances: torch.Tensor,
    weights: torch.Tensor,
    radius: torch.Tensor,
) -> torch.Tensor:
    # A neighbour whose model contains NaN or infinity gets no weight.
    usable = torch.isfinite(distances)
    factors = torch.clamp(radius / distances.clamp_min(1e-30), max=1.0)
    factors = torch.where(usable, factors, 0.0)
    safe = torch.where(usable[:, None], differences, 0.0)
    return (weights * factors).to(differences.dtype) @ safe
