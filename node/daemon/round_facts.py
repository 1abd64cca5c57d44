"""What a node knows about its own training."""

from dataclasses import dataclass, field

from shoal.node.telemetry.loss_trend import RecentLosses

# The mesh's progress shows its speed only after this many rounds. Before, it is dominated by the
# members' start-up and by deltas that have not arrived.
SETTLING_ROUNDS = 2


@dataclass(slots=True)
class RoundFacts:
    """The state of training for `shoal status`."""

    state: str = "starting"
    # What the operator must do before this node can join, if the mesh requires approval.
    approval: str = ""
    # Whether the site policy keeps this node from sending updates.
    is_withheld: bool = False
    sequence: int = 0
    loss: float = 0.0
    losses: RecentLosses = field(default_factory=RecentLosses)
    steps: int = 0
    # The current size of a step, in tokens or examples, and its size after the warm-up.
    step_tokens: int = 0
    full_step_tokens: int = 0
    tokens: int = 0
    tokens_per_second: float = 0.0
    round_seconds: float = 0.0
    # Whether the newest finished round belonged to the warm-up.
    was_warming_up: bool = False
    computing_seconds: float = 0.0
    began_at: float = 0.0
    # The time and the mesh's total tokens when training last started, resumed or left the warm-up.
    resumed_at: float = 0.0
    resumed_tokens: int = 0
    ended_at: float = 0.0
    # When the newest round was queued.
    ordered_at: float = 0.0
    # The members that this node is waiting for, and all that it has ever given up waiting for.
    awaited: tuple[bytes, ...] = ()
    skipped: set[bytes] = field(default_factory=set)
    # Why training has been refused or changed, in the order in which that happened.
    problems: dict[str, None] = field(default_factory=dict)
    # Awaited members that have just reported that they are waiting too.
    also_waiting: set[bytes] = field(default_factory=set)
    frame_bytes: int = 0
    values_kept: int = 0
    values_dense: int = 0
    residual_norm: float = 0.0
    evaluations: dict[int, float] = field(default_factory=dict)
    # The latest values of other training metrics, by name.
    metrics: dict[str, float] = field(default_factory=dict)
    # The metrics of the latest evaluation, and its checkpoint.
    held_out_metrics: dict[str, float] = field(default_factory=dict)
    held_out_height: int | None = None
    # The privacy budget spent, and the steps that remain.
    epsilon: float = 0.0
    steps_left: int = 0

    def seconds_per_token(self, now: float, tokens: int, *, members: int, per_round: int) -> float:
        """Estimate the mesh's speed from its total tokens; 0 if it is unknown.

        per_round: the tokens of one round of all members.
        """
        trained = tokens - self.resumed_tokens
        if self.tokens_per_second and trained < SETTLING_ROUNDS * per_round:
            return 1 / (self.tokens_per_second * members)
        return (now - self.resumed_at) / trained if trained > 0 else 0.0

    def has_spent_budget(self, round_steps: int) -> bool:
        """Whether the node has a privacy budget, and what is left of it covers no round."""
        return self.epsilon > 0 and self.steps_left < round_steps
