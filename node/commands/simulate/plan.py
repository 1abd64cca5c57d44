"""The options of a simulated run, their validation, and the strategy that they select."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from shoal.compression.layout import CHUNK
from shoal.gossip.relay.topology import GRAPHS
from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.gossip.schema import ModelSchema
from shoal.gossip.weighting.delta_terms import first_terms
from shoal.node.commands.simulate.strategies.attacks import ATTACKS
from shoal.node.commands.simulate.strategies.choco import Choco
from shoal.node.commands.simulate.strategies.delta_log import DeltaLog
from shoal.node.commands.simulate.strategies.diloco import Diloco
from shoal.node.commands.simulate.strategies.dpsgd import Dpsgd
from shoal.node.commands.simulate.strategies.gasloc import Gasloc
from shoal.node.commands.simulate.strategies.noloco import Noloco
from shoal.node.commands.simulate.strategies.robust import PULLS, Pull, robust_pull
from shoal.node.commands.simulate.strategies.strategy import AnyStrategy, Reach
from shoal.node.common.errors import UserError

# The baseline of an attack: the same honest peers with the same texts, but without the attackers.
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

    density: share of the values that a message contains, None for the strategy's own rule; drop:
    share of transmissions lost; churn: share of peers that leave each epoch, while those that left
    in the last one come back; stragglers: share of peers that are `slowdown` times slower; fast:
    share of peers that make FAST_TIMES as many steps per round; attackers: number of peers that
    lie; epoch_rounds: rounds between two cuts and between two graphs, None for the strategy's own.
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
            raise UserError(f"--peers {self.peers}: between 2 and {PEERS_MAX} can be simulated")
        if (self.attack == "none") != (self.attackers == 0):
            raise UserError("--attack and --attackers belong together: give both or neither")
        if not 0 <= 2 * self.attackers < self.peers:
            raise UserError(f"--attackers {self.attackers}: fewer than half of the peers can lie")
        if self.degree % 2 or self.degree < 2:
            raise UserError(f"--degree {self.degree}: must be even, for a graph made of cycles")
        if self.attack == "dissensus" and not self.mixes:
            raise UserError(f"dissensus attacks neighbours, which {self.strategy} does not have")
        if self.normalise_steps and self.strategy != "delta-log":
            raise UserError(f"--normalise-steps: {self.strategy} counts no steps")
        fitting = self._robust_rules()
        if self.robust not in ("auto", "none", *fitting):
            known = ", ".join(fitting) or "no robust rule"
            raise UserError(f"--robust {self.robust}: {self.strategy} has {known}")

    def _require(self, name: str, known: Collection[str]) -> None:
        if getattr(self, name) not in known:
            raise UserError(f"--{name} {getattr(self, name)}: one of {', '.join(known)}")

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
        """The rule that limits the pull of neighbours."""
        rule = "none" if self.robust == "auto" else self.robust
        return robust_pull(rule, num_byzantine=max(1, self.degree // 4))


def make_strategy(
    plan: SimulationPlan, schema: ModelSchema, members: Members, shares: Mapping[bytes, float]
) -> AnyStrategy:
    """The strategy that a plan names. members: as in first_terms; shares: p_i."""
    return STRATEGIES[plan.strategy].make(plan, schema, members, shares)


def _delta_log(
    plan: SimulationPlan, schema: ModelSchema, members: Members, shares: Mapping[bytes, float]
) -> DeltaLog:
    del shares  # Its terms contain them.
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
    """A strategy that can be simulated. reach: who receives its messages; None: nobody."""

    make: Callable[[SimulationPlan, ModelSchema, Members, Mapping[bytes, float]], AnyStrategy]
    reach: Reach | None


# A new strategy is a file in node/commands/simulate/strategies/ and a line here.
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
    "diloco": Choice(lambda plan, schema, members, shares: Diloco(shares=shares), Diloco.reach),
    "isolated": Choice(lambda *_: Dpsgd(), None),
}
