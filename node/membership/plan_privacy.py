"""How a mesh begins that spends a budget of privacy: what `shoal init` chooses where the founder
has not (training/privacy/plan.py)."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.node.common.progress import report_progress
from shoal.node.settings.presets import Preset
from shoal.training.data import Source
from shoal.training.flat_model import FlatModel
from shoal.training.privacy.plan import plan_spending
from shoal.training.privacy.privacy import Privacy
from shoal.training.privacy.record_gradients import record_gradients
from shoal.training.trial import seconds_a_record

# Each value that is trained gets noise, so adapters are small, and in this share of a language
# model's layers, the last ones.
ADAPTERS = {"rank": 4, "alpha": 8}
LAST_SHARE = 0.1


def plan_privacy(
    privacy: Privacy,
    mesh: MeshParameters,
    said: Preset,
    model: FlatModel,
    sources: Sequence[Source],
    *,
    sequence: int,
    has_adapters: bool,
) -> tuple[Privacy, MeshParameters, tuple[str, str]]:
    """Return both with what the founder has not `said`; and the choice and its gain, as sentences.

    sources: of each founder. Raises TrainingError."""
    report_progress("timing the gradient of a record")
    counts = [record_gradients(model, each, 1.0, sequence=sequence).count for each in sources]
    plan = plan_spending(
        privacy, said.privacy, counts, seconds_a_record(model, sources[0], sequence)
    )
    chosen: dict[str, Any] = {"warmup_tokens": 0, "local_steps": plan.round_steps}
    gain = "little: all weights get noise; adapters of a pretrained model (--lora) learn far more"
    if has_adapters:
        chosen["learning_rate"] = float(f"{mesh.learning_rate * plan.rate_times:.2g}")
        gain = plan.gain
    mesh = replace(mesh, **{name: each for name, each in chosen.items() if name not in said.mesh})
    choice = (
        f"{len(model.gradient):,} values learn, at a rate of {mesh.learning_rate:g}; "
        "--set privacy.lot, privacy.steps and mesh.learning_rate change the plan"
    )
    return plan.privacy, mesh, (choice, gain)
