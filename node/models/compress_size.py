"""Which precision and sizes give a model a file of a certain size, found by writing such files."""

import tempfile
from pathlib import Path

from shoal.node.common.errors import UserError
from shoal.node.common.progress import report_progress
from shoal.node.models.compress_files import DTYPES, write_model
from shoal.node.models.compress_parent import Parent, copy_of
from shoal.node.models.gguf_writer import PRECISIONS
from shoal.training.compress import structured
from shoal.training.compress.structured import Sizes


def fitted(parent: Parent, limit: float, given: str | None) -> tuple[str, Sizes | None]:
    """Return the precision and the sizes with which the model's file has at most `limit` bytes.

    given: the precision to take; None for the finest that needs no smaller sizes than its format
    does. If none reaches the limit, the coarsest is taken, and smaller sizes.
    """

    def measured(sizes: Sizes | None, precision: str) -> tuple[int, int]:
        """The bytes of the file, and the parameters in it."""
        report_progress(f"trying {precision}")
        model, config = parent.model, parent.config
        if sizes is not None:
            tensors = structured.prune(model, config, sizes, ())
            config = sizes.within(config)
            model = copy_of(config, tensors)
        with tempfile.TemporaryDirectory() as place:
            file = write_model(
                Path(place), model, config, parent.tokenizer, parent.files, precision, {}
            )
            return file.stat().st_size, model.size

    found: dict[str, tuple[int, int]] = {}
    for precision in ("bf16", *PRECISIONS[1:]) if given is None else (given,):
        found[precision] = measured(_usual(parent, precision), precision)
        if precision in DTYPES and found[precision][0] <= limit:
            # The others are coarser.
            break
    if fits := [each for each, (size, _) in found.items() if size <= limit]:
        precision = max(fits, key=lambda each: found[each])
        return precision, _usual(parent, precision)
    precision = min(found, key=lambda each: found[each])
    (size, parameters), sizes = found[precision], None
    if not structured.is_known(parent.config):
        raise UserError(
            f"in {precision} it has {size / 1e6:.3g} MB, and only models of type "
            f"{', '.join(structured.TYPES)} can have fewer parameters"
        )
    while size > limit:
        sizes = structured.fitting(parent.model, parent.config, int(parameters * limit / size))
        size, parameters = measured(sizes, precision)
    return precision, sizes


def _usual(parent: Parent, precision: str) -> Sizes | None:
    """Return the largest sizes for a precision; None if the model has them.

    The blocks of quantised formats need rows of a certain length; others stay in float32.
    """
    if precision in DTYPES or not structured.is_known(parent.config):
        return None
    sizes = structured.fitting(parent.model, parent.config, parent.model.size)
    return None if sizes == Sizes.of(parent.config) else sizes
