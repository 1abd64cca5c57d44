"""Choose the DP-SGD settings that the user left unset in `shoal init`
(training/privacy/plan.py)."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from shoal.gossip.rule.mesh_parameters import MeshParameters
from shoal.node.common.progress import report_progress
from shoal.node.settings.presets import Preset
from shoal.training.lm.corpus import Source
from shoal.training.lm.trial import seconds_a_record
from shoal.training.models.flat_model import FlatModel
from shoal.training.privacy.plan import plan_spending
from shoal.training.privacy.record_gradients import record_gradients
from shoal.training.privacy.settings import Privacy

# Every trainable parameter receives noise, so adapters are small and cover only this top fraction
# of a language model's layers.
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
    """Fill in the privacy settings and mesh parameters that the preset `said` leaves unset.

    Also returns two sentences: what was chosen, and the utility to expect. `sources` has the data
    of each initial member. Raises TrainingError.
    """
    report_progress("timing per-record gradients")
    counts = [record_gradients(model, each, 1.0, sequence=sequence).count for each in sources]
    plan = plan_spending(
        privacy, said.privacy, counts, seconds_a_record(model, sources[0], sequence)
    )
    chosen: dict[str, Any] = {"warmup_tokens": 0, "local_steps": plan.round_steps}
    gain = (
        "low accuracy, because all weights receive noise; LoRA on a pretrained model (--lora) "
        "learns far more"
    )
    if has_adapters:
        chosen["learning_rate"] = float(f"{mesh.learning_rate * plan.rate_times:.2g}")
        gain = plan.gain
    mesh = replace(mesh, **{name: each for name, each in chosen.items() if name not in said.mesh})
    choice = (
        f"{len(model.gradient):,} trainable parameters, learning rate {mesh.learning_rate:g}; "
        "adjust privacy.lot, privacy.steps or mesh.learning_rate with --set"
    )
    return plan.privacy, mesh, (choice, gain)
