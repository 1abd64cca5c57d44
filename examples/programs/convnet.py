"""Two members train a convolutional digit classifier with BatchNorm.

One uses a plain PyTorch loop and the other Lightning. Each has seven of the ten digits.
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
    """Return a network that maps 64 pixels to ten logits."""
    features = (nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU())
    return nn.Sequential(*features, nn.Flatten(), nn.Linear(16 * 6 * 6, 10))


def batches(digits: range) -> DataLoader[Any]:
    """Images of some digits, and their labels."""
    return DataLoader(TensorDataset(*map(torch.from_numpy, images(digits))), 32, shuffle=True)


def create_mesh(directory: Path, **mesh: Any) -> list[Path]:
    """Create the mesh."""
    return shoal.create_mesh(
        directory, network(), statistics="local", examples=150_000, local_steps=20, **mesh
    )


def with_a_loop(node: Path) -> None:
    """The first member's program."""
    model, data = network(), batches(range(7))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with shoal.join_training(node, model, dataset_size=len(images(range(7))[1])) as mesh:
        while not mesh.done:
            for pixels, labels in data:
                loss: Any = functional.cross_entropy(model(pixels), labels)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                mesh.step(examples=len(labels), loss=loss)
                if mesh.done:
                    break


class Reader(lightning.LightningModule):
    """The same network as a LightningModule."""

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
    """Train as one of the two members."""
    (with_a_loop, with_lightning)[member](node)


def score(checkpoint: Path) -> float:
    """Return the first member's accuracy on held-out images of all digits."""
    model = network()
    model.load_state_dict(load_file(checkpoint / "model.safetensors"), strict=False)
    torch.optim.swa_utils.update_bn(batches(range(7)), model)
    pixels, labels = map(torch.from_numpy, images(range(10), new=True))
    return float((model.eval()(pixels).argmax(1) == labels).float().mean())
