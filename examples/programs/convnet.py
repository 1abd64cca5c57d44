"""Two members train a convolutional network with BatchNorm to read digits: one with a plain loop of
torch, the other with Lightning.

Each has seven digits of ten.
"""

from pathlib import Path
from typing import Any

import lightning
import torch
from digits import images  # type: ignore[import-not-found]
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import shoal


def network() -> nn.Module:
    """64 pixels in, ten scores out."""
    features = (nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU())
    return nn.Sequential(*features, nn.Flatten(), nn.Linear(16 * 6 * 6, 10))


def batches(digits: range) -> DataLoader[Any]:
    """Images of some digits, and their labels."""
    return DataLoader(TensorDataset(*map(torch.from_numpy, images(digits))), 32, shuffle=True)


def found(directory: Path, **mesh: Any) -> list[Path]:
    """Found the mesh."""
    return shoal.found_mesh(
        directory, network(), statistics="local", examples=150_000, local_steps=20, **mesh
    )


def with_a_loop(node: Path) -> None:
    """The first member's program."""
    model, data = network(), batches(range(7))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with shoal.join_training(node, model) as mesh:
        while not mesh.done:
            for pixels, labels in data:
                loss: Any = functional.cross_entropy(model(pixels), labels)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                mesh.step(examples=len(labels), loss=loss)


class Reader(lightning.LightningModule):
    """The same for Lightning."""

    def __init__(self) -> None:
        super().__init__()
        self.model = network()

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        scores, labels = self.model(batch[0]), batch[1]
        self.log("accuracy", (scores.argmax(1) == labels).float().mean())
        return functional.cross_entropy(scores, labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def with_lightning(node: Path) -> None:
    """The second member's program."""
    reader = Reader()
    lightning.Trainer(
        max_epochs=-1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[shoal.LightningCallback(node, reader.model)],
    ).fit(reader, batches(range(3, 10)))


def train(node: Path, member: int) -> None:
    """Run one of them."""
    (with_a_loop, with_lightning)[member](node)


def score(checkpoint: Path) -> float:
    """The share of new images of all digits that the first member reads."""
    model = network()
    model.load_state_dict(load_file(checkpoint / "model.safetensors"), strict=False)
    torch.optim.swa_utils.update_bn(batches(range(7)), model)
    pixels, labels = map(torch.from_numpy, images(range(10), new=True))
    return float((model.eval()(pixels).argmax(1) == labels).float().mean())
