"""A site's consent before another operator can read its updates.

Consent is asked when a node joins, invites, proposes or accepts, and never when it starts, so
meshes and jobs that exist go on.
"""

from shoal.node.common.errors import UserError
from shoal.node.settings.node_settings import PolicySettings, TrainSettings
from shoal.node.storage.genesis import Genesis

SETTING = "policy.allow_readable_updates"
BY_FLAG = f"--set {SETTING}=true"
# Unless a site sets its own limit, a larger epsilon does not count as protection.
EPSILON_MAX = 10.0


class NeedsConsent(UserError):
    """The operator must agree to `risk`. `option` does so for one command."""

    def __init__(self, risk: str, option: str = BY_FLAG, setting: str = SETTING) -> None:
        always = f"; to agree always, set {setting} in node.toml" if setting else ""
        super().__init__(f"{risk}. Nothing was sent. To agree, pass {option}{always}")
        self.risk, self.option, self.setting = risk, option, setting


def has_own_data(genesis: Genesis, train: TrainSettings) -> bool:
    """Whether a node with these settings trains on anything but the built-in text."""
    workload = genesis.workload
    is_text = workload.reads_data and not (workload.needs_program or train.program)
    return train.enabled and not (is_text and train.data.startswith("builtin"))


def require_mesh_consent(policy: PolicySettings, genesis: Genesis, who_reads: str) -> None:
    """Raise NeedsConsent unless a mesh protects its updates, or the policy does without that."""
    budget = genesis.budget
    is_noisy = budget is not None and budget.epsilon <= (policy.max_epsilon or EPSILON_MAX)
    if not genesis.has_run or genesis.is_secure or is_noisy or policy.allow_readable_updates:
        return
    noise = f"a weak epsilon of {budget.epsilon:g}" if budget else "no differential privacy"
    raise NeedsConsent(
        f"this mesh has no secure aggregation and {noise}, so {who_reads}, which can reveal "
        "training data"
    )
