"""The options of a simulated run, their validation, and the strategy that they select."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from shoal.aggregation.rules.mesh_parameters import MeshParameters
from shoal.aggregation.strategies.built_in import BUILT_IN
from shoal.aggregation.strategies.strategy import Strategy
from shoal.aggregation.weighting.contributions import first_terms
from shoal.compression.layout import CHUNK
from shoal.gossip.relay.topology import GRAPHS
from shoal.gossip.schema import ModelSchema
from shoal.node.common.errors import UserError
from shoal.simulator.strategies.attacks import ATTACKS
from shoal.simulator.strategies.choco import Choco
from shoal.simulator.strategies.delta_log import DeltaLog
from shoal.simulator.strategies.dpsgd import Dpsgd
from shoal.simulator.strategies.exact import Exact
from shoal.simulator.strategies.gasloc import Gasloc
from shoal.simulator.strategies.noloco import Noloco
from shoal.simulator.strategies.robust import PULLS, Pull, robust_pull
from shoal.simulator.strategies.strategy import AnyStrategy, Reach

# The baseline for an attack: the same honest peers with the same data, but no attackers.
ABSENT = "absent"
ATTACK_NAMES = ("none", ABSENT, *ATTACKS, "dissensus")
ROBUST = ("auto", "clip", "aligned", "trust", *PULLS)
PEERS_MAX = 1024
# The density of all members' messages together, and how often a run can send each value.
AGGREGATE_DENSITY = 0.5
DENSITY_TIMES_ROUNDS = 8
CHOCO_DENSITY = 1 / 8
FAST_TIMES = 4
# A cut of delta-log costs no bytes, but neighbours send whole models to agree on one.
CUT_ROUNDS, SNAPSHOT_ROUNDS = 5, 20
# Turns clipping off, for comparison: above any norm that int32 increments allow.
UNLIMITED = 1e12

Members = list[tuple[bytes, int, int]]


@dataclass(frozen=True, kw_only=True)
class SimulationPlan:
    """Everything that determines a simulated run.

    - `density`: the fraction of values in a message, or None for the strategy's default.
    - `drop`: the fraction of transmissions lost.
    - `churn`: the fraction of peers that leave in each epoch; they return in the next one.
    - `stragglers`: the fraction of peers that are `slowdown` times slower.
    - `fast`: the fraction of peers that run FAST_TIMES as many steps per round.
    - `attackers`: the number of Byzantine peers.
    - `epoch_rounds`: the rounds between cuts and graph changes, or None for the strategy's default.
    """

    strategy: str = "delta-log"
    peers: int = 16
    topology: str = "random-regular"
    degree: int = 4
    rounds: int = 50
    local_steps: int = 10
    density: float | None = None
    drop: float = 0.0
    churn: float = 0.0
    stragglers: float = 0.0
    slowdown: int = 5
    fast: float = 0.0
    normalise_steps: bool = False
    attack: str = "none"
    attackers: int = 0
    robust: str = "auto"
    seed: int = 0
    epoch_rounds: int | None = None
    hidden: int = 64
    batch: int = 4
    predicted: int = 32
    learning_rate: float = 8e-3
    gamma: float | None = None

    def check(self) -> None:
        """Raise UserError for what cannot be simulated."""
        self._require("strategy", STRATEGIES)
        self._require("topology", GRAPHS)
        self._require("attack", ATTACK_NAMES)
        self._require("robust", ROBUST)
        if not 2 <= self.peers <= PEERS_MAX:
            raise UserError(f"--peers {self.peers}: must be between 2 and {PEERS_MAX}")
        if (self.attack == "none") != (self.attackers == 0):
            raise UserError("--attack and --attackers must be used together; give both or neither")
        if not 0 <= 2 * self.attackers < self.peers:
            raise UserError(
                f"--attackers {self.attackers}: must be fewer than half of the {self.peers} peers"
            )
        if self.degree % 2 or self.degree < 2:
            raise UserError(
                f"--degree {self.degree}: must be even and at least 2, because the simulator "
                "gives each peer its neighbours in pairs"
            )
        if self.attack == "dissensus" and not self.mixes:
            raise UserError(
                "--attack dissensus needs a strategy that averages with neighbours, which "
                f"{self.strategy} does not do"
            )
        if self.normalise_steps and self.strategy != "delta-log":
            raise UserError(
                f"--normalise-steps works only with --strategy delta-log, not with {self.strategy}"
            )
        fitting = self._robust_rules()
        if self.robust not in ("auto", "none", *fitting):
            known = ", ".join(fitting) or "no robust rule"
            raise UserError(
                f"--robust {self.robust} does not apply to {self.strategy}, which supports {known}"
            )

    def _require(self, name: str, known: Collection[str]) -> None:
        if getattr(self, name) not in known:
            raise UserError(f"--{name} {getattr(self, name)}: must be one of {', '.join(known)}")

    def _robust_rules(self) -> tuple[str, ...]:
        if self.strategy == "delta-log":
            return ("clip", "aligned", "trust")
        return PULLS[1:] if self.mixes else ()

    @property
    def mixes(self) -> bool:
        """Whether peers mix their models with neighbours."""
        return STRATEGIES[self.strategy].reach is Reach.NEIGHBOURS

    @property
    def rounds_per_epoch(self) -> int:
        """E, the number of rounds between two cuts."""
        apart = STRATEGIES[self.strategy].reach in (Reach.NEIGHBOURS, Reach.PARTNER)
        return self.epoch_rounds or (SNAPSHOT_ROUNDS if apart else CUT_ROUNDS)

    @property
    def kept_per_chunk(self) -> int:
        """Values kept of each chunk of 4096."""
        density = self.density
        if density is None and self.strategy == "choco":
            density = CHOCO_DENSITY
        elif density is None:
            fair = min(1 / 4, max(1 / 256, AGGREGATE_DENSITY / self.peers))
            density = max(fair, min(1 / 4, DENSITY_TIMES_ROUNDS / self.rounds))
        return min(CHUNK, max(1, round(density * CHUNK)))

    @property
    def pull(self) -> Pull:
        """The robust rule that limits the influence of neighbours."""
        rule = "none" if self.robust == "auto" else self.robust
        return robust_pull(rule, num_byzantine=max(1, self.degree // 4))


def make_strategy(
    plan: SimulationPlan, schema: ModelSchema, members: Members, shares: Mapping[bytes, float]
) -> AnyStrategy:
    """Return a plan's strategy. `members` is as in first_terms; `shares` are the weights p_i."""
    return STRATEGIES[plan.strategy].make(plan, schema, members, shares)


def _delta_log(
    plan: SimulationPlan, schema: ModelSchema, members: Members, shares: Mapping[bytes, float]
) -> DeltaLog:
    del shares  # Its aggregation parameters contain them.
    clip_factor = UNLIMITED if plan.robust == "none" else 2.0
    first = first_terms(
        members,
        schema,
        kept_per_chunk=plan.kept_per_chunk,
        alpha=1.0,
        largest_value=clip_factor * plan.local_steps * plan.learning_rate,
        steps=plan.local_steps if plan.normalise_steps else 0,
    )
    # "clip" is what a mesh with `trust = false` does.
    trust = plan.robust in ("auto", "aligned")
    mesh = MeshParameters(
        clip_factor=clip_factor, trust=trust, normalise_steps=plan.normalise_steps
    )
    return DeltaLog(schema, first, mesh=mesh, closed=plan.robust == "trust")


@dataclass(frozen=True, slots=True)
class Choice:
    """A strategy that can be simulated. `reach` says who receives its messages; None means no
    one."""

    make: Callable[[SimulationPlan, ModelSchema, Members, Mapping[bytes, float]], AnyStrategy]
    reach: Reach | None


def _exact(strategy: Strategy) -> Choice:
    return Choice(lambda plan, schema, members, shares: Exact(strategy, shares), Exact.reach)


# A new strategy is a file in simulator/strategies/ and a line here.
STRATEGIES = {
    "delta-log": Choice(_delta_log, Reach.EVERYBODY),
    "choco": Choice(
        lambda plan, schema, *_: Choco(
            schema, plan.kept_per_chunk, gamma=plan.gamma, pull=plan.pull
        ),
        Choco.reach,
    ),
    "gasloc": Choice(lambda plan, *_: Gasloc(pull=plan.pull), Gasloc.reach),
    "dpsgd": Choice(lambda plan, *_: Dpsgd(pull=plan.pull), Dpsgd.reach),
    "noloco": Choice(lambda *_: Noloco(), Noloco.reach),
    # The simulated local steps have no proximal term.
    **{name: _exact(kind()) for name, kind in BUILT_IN.items() if not kind().proximal_mu},
    "isolated": Choice(lambda *_: Dpsgd(), None),
}
