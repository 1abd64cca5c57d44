"""Which layers of a pretrained model get adapters, where nobody has named them."""

from dataclasses import replace
from typing import TYPE_CHECKING

from shoal.node.common.progress import report_progress
from shoal.training.flat_model import FlatModel
from shoal.training.trial import share_of_step

if TYPE_CHECKING:
    from shoal.node.membership.create_mesh import Start

# The most that a step may take of the time of one through all layers. Above that all learn.
WORTH_IT = 0.7


def with_worthwhile_layers(
    start: "Start", model: FlatModel, seed: int
) -> tuple["Start", FlatModel, str]:
    """Return a mesh's start and model with adapters of the last layers, which they have, if that
    saves time here, and otherwise of all; and what was found, as a sentence.

    Raises TrainingError as `Start.model`.
    """
    assert start.lora is not None and start.lora.layers is not None
    report_progress("timing a step of the last layers")
    share, last = share_of_step(model), len(start.lora.layers)
    if share is not None and share <= WORTH_IT:
        found = (
            f"the last {last} get adapters: a step takes {share:.0%} of the time of one with all"
        )
        return start, model, f"{found}; layers under [lora] names others"
    start = replace(start, lora=replace(start.lora, layers=None))
    why = "cannot learn alone" if share is None else f"alone take {share:.0%} of the time"
    return start, start.model(seed), f"all get adapters: the last {last} {why}"
