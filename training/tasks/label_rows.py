"""Carry a tensor of an output layer over to other labels."""

from collections.abc import Sequence

import torch


def with_rows_for(labels: Sequence[str], known: Sequence[str], rows: torch.Tensor) -> torch.Tensor:
    """Return a weight or a bias for `labels`, given its `rows` for the `known` ones.

    A new label gets a random direction of the usual length, and the mean bias.
    """
    rows, shape = rows.float(), (len(labels), *rows.shape[1:])
    if rows.dim() == 1:
        result = rows.mean().repeat(shape)
    else:
        drawn = torch.randn(shape, generator=torch.Generator().manual_seed(0)).flatten(1)
        length = rows.flatten(1).norm(dim=1).mean()
        result = (length * torch.nn.functional.normalize(drawn, dim=1)).reshape(shape)
    numbers = {label: number for number, label in enumerate(known)}
    for at, label in enumerate(labels):
        if label in numbers:
            result[at] = rows[numbers[label]]
    return result
