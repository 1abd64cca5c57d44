"""`shoal export --transformers`: a checkpoint as a plain model, adapters added to their base."""

import json
import shutil
from itertools import chain
from pathlib import Path

from safetensors.torch import save_file

from shoal.node.common.progress import report_progress
from shoal.node.storage.history import history_of, write_history
from shoal.node.storage.proofs import prove
from shoal.node.verify.verify import Proof
from shoal.serving.export.average import appearing_whole, require_new
from shoal.serving.open_model import open_checkpoint
from shoal.training.models.adapters import merged_parameters
from shoal.training.models.config import MODEL_WEIGHTS


def write_whole(
    checkpoint: Path, directory: Path, *, base: Path | None, trust: bytes | None
) -> Proof:
    """Verify a checkpoint and write a directory for `from_pretrained`; raises UserError."""
    require_new(directory)
    (proof,) = prove([checkpoint], trust, report_progress)
    _, module = open_checkpoint(checkpoint, base, compact=True)
    saved = module.state_dict().keys()
    buffers = (each for each in module.named_buffers() if each[0] in saved)
    tensors = chain(merged_parameters(module), buffers)
    files = json.loads((checkpoint / "genesis.json").read_bytes())["tokenizer"]
    with appearing_whole(directory) as made:
        save_file(
            {name: each.detach().clone() for name, each in tensors},
            made / MODEL_WEIGHTS,
            {"format": "pt"},
        )
        for name in ("config.json", *files):
            (made / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(checkpoint / name, made / name)
        write_history(made, history_of(checkpoint))
    return proof
