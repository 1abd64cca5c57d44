"""The network and the data."""

import numpy as np
import torch
from torch import nn


def new_network() -> nn.Module:
    """Return a classifier of rows with 8 features."""
    hidden = (nn.Linear(8, 160), nn.BatchNorm1d(160), nn.Tanh(), nn.Linear(160, 160), nn.Tanh())
    return nn.Sequential(*hidden, nn.Linear(160, 2))


def load_data(path: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Read a table whose last column is the label."""
    rows = torch.from_numpy(np.loadtxt(path, np.float32, delimiter=","))
    return rows[:, :-1], rows[:, -1].long()
