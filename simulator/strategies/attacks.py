"""Byzantine attacks on a round of training, for tests and benchmarks.

Each is a pure function from what an omniscient attacker sees to the vector that it sends. That
vector then passes through the honest code, including the codec, so the attacker controls the values
but cannot break the format. The vectors are deltas (start minus end) for strategies that send
deltas, and models for those that mix models.

Sources: see each function.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import NormalDist

import torch


@dataclass(frozen=True, slots=True, eq=False)
class Sight:
    """The knowledge of an omniscient attacker.

    `own` (float32 [P]) is what it would send if it were honest, and `honest` (float32 [m, P]) has
    the honest members' vectors. `generator` is the source of its noise.
    """

    own: torch.Tensor
    honest: torch.Tensor
    num_byzantine: int
    generator: torch.Generator


Attack = Callable[[Sight], torch.Tensor]


def sign_flip(sight: Sight, *, factor: float = 5.0) -> torch.Tensor:
    """-factor * own: gradient ascent, faster than the others descend (Li et al., 2019, RSA)."""
    return sight.own.mul(-factor)


def scaled_noise(sight: Sight, *, factor: float = 30.0) -> torch.Tensor:
    """Gaussian noise with `factor` times the norm of the attacker's honest vector."""
    noise = torch.randn(sight.own.shape, generator=sight.generator)
    size = factor * sight.own.norm() / noise.norm().clamp_min(1e-30)
    return noise.mul_(size)


def inner_product_manipulation(sight: Sight, *, epsilon: float = 3.0) -> torch.Tensor:
    """-epsilon * mean of the honest vectors: a small epsilon is hard to detect, a large one
    reverses the sum (IPM: Xie, Koyejo & Gupta, 2019)."""
    return sight.honest.mean(dim=0) * -epsilon


def little_is_enough(sight: Sight, *, z: float | None = None) -> torch.Tensor:
    """mean - z * standard deviation per coordinate: within the spread of the honest vectors, but
    all to one side (ALIE: Baruch, Baruch & Goldberg, 2019). z: None for the paper's choice,
    `alie_z`."""
    members = len(sight.honest) + sight.num_byzantine
    chosen = alie_z(members, sight.num_byzantine) if z is None else z
    spread = sight.honest.std(dim=0, correction=0)
    return sight.honest.mean(dim=0) - chosen * spread


def alie_z(members: int, num_byzantine: int) -> float:
    """The largest z at which enough honest members are still farther out than the attackers.

    z = Phi^-1((n - f - s) / (n - f)) with s = floor(n/2 + 1) - f, the number of honest members
    that the attackers need for a majority. Never below 0.
    """
    supporters = max(0, members // 2 + 1 - num_byzantine)
    honest = members - num_byzantine
    share = (honest - supporters) / honest
    return max(0.0, NormalDist().inv_cdf(min(max(share, 1e-6), 1 - 1e-6)))


def dissensus(
    victim: torch.Tensor,
    honest: torch.Tensor,
    honest_weights: torch.Tensor,
    attacker_weight: float,
    *,
    epsilon: float = 1.5,
) -> torch.Tensor:
    """x_i - epsilon * sum_honest W_ij (x_j - x_i) / sum_attackers W_ij (He et al., 2022).

    This overcompensates the pull of the victim's honest neighbours, so that the models drift apart.
    `victim` (float32 [P]) is the model x_i. `honest` (float32 [k, P]) has its honest neighbours'
    models, with `honest_weights` [k]. `attacker_weight` is the total weight of its attackers.
    """
    pull = honest_weights.to(honest.dtype) @ (honest - victim)
    return victim - (epsilon / attacker_weight) * pull


ATTACKS: Mapping[str, Attack] = {
    "sign-flip": sign_flip,
    "noise": scaled_noise,
    "ipm": inner_product_manipulation,
    "alie": little_is_enough,
}
