"""Offload a model that is rarely used to a temporary file, from which it can still compute."""

import errno
import mmap
import shutil
import tempfile

import torch

from shoal.training.errors import fall_back
from shoal.training.process import release_memory


def offload(module: torch.nn.Module) -> None:
    """Replace a module's float32 parameters by a mapped file, which takes memory only when read.

    The file has no name, and the system frees it together with the module.
    """
    parameters = [*module.parameters()]
    try:
        values = _mapped(parameters)
    except OSError as error:
        fall_back(
            "the model stays in memory twice, because it cannot be offloaded to "
            f"{tempfile.gettempdir()}: {error.strerror}; set TMPDIR to another directory"
        )
        return
    parts = torch.split(values, [each.numel() for each in parameters])
    for each, part in zip(parameters, parts, strict=True):
        each.data = part.view(each.shape)
    release_memory()


def _mapped(tensors: list[torch.nn.Parameter]) -> torch.Tensor:
    """Return the concatenation of tensors, mapped from a new file; raises OSError."""
    # The GGUF file of the next checkpoint must still fit, and it may be as large.
    if shutil.disk_usage(tempfile.gettempdir()).free < 2 * sum(each.nbytes for each in tensors):
        raise OSError(errno.ENOSPC, "too little free space")
    with tempfile.TemporaryFile(prefix="shoal-") as file:
        for each in tensors:
            file.write(each.detach().contiguous().numpy().data)
        file.flush()
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    return torch.frombuffer(mapping, dtype=torch.float32)
