"""What a node knows about its own training."""

from dataclasses import dataclass, field

from shoal.node.telemetry.loss_trend import RecentLosses


@dataclass(slots=True)
class RoundFacts:
    """The state of training for `shoal status`."""

    state: str = "starting"
    sequence: int = 0
    loss: float = 0.0
    losses: RecentLosses = field(default_factory=RecentLosses)
    steps: int = 0
    tokens: int = 0
    tokens_per_second: float = 0.0
    round_seconds: float = 0.0
    computing_seconds: float = 0.0
    began_at: float = 0.0
    # The seconds from `began_at` to the first step, in which the initial model is evaluated.
    preparing_seconds: float = 0.0
    # The mesh's total tokens at the first step.
    began_tokens: int = 0
    ended_at: float = 0.0
    frame_bytes: int = 0
    values_kept: int = 0
    values_dense: int = 0
    residual_norm: float = 0.0
    evaluations: dict[int, float] = field(default_factory=dict)
    # The latest values of other metrics, by name.
    metrics: dict[str, float] = field(default_factory=dict)
    # The privacy budget spent, and the steps that remain.
    epsilon: float = 0.0
    steps_left: int = 0
