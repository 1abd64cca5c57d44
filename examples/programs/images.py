"""Two workshops tune ViT to tell parts by their pictures, with the Trainer of transformers.

Each has pictures of three kinds of four.
"""

import random
from pathlib import Path
from statistics import fmean
from typing import Any

from PIL import Image, ImageDraw
from transformers import (
    AutoImageProcessor,
    AutoModelForImageClassification,
    Trainer,
    TrainingArguments,
    pipeline,
)

import shoal

BASE = "google/vit-base-patch16-224"
# Corners and colour.
PARTS = {"wedge": (3, "peru"), "tile": (4, "teal"), "nut": (6, "gray"), "disc": (40, "gold")}


def picture(part: str, draw: random.Random) -> Image.Image:
    """A part that lies somewhere on a table."""
    image = Image.new("RGB", (224, 224), "white")
    corners, colour = PARTS[part]
    circle = (draw.randint(90, 134), draw.randint(90, 134), draw.randint(60, 90))
    ImageDraw.Draw(image).regular_polygon(circle, corners, draw.randrange(360), fill=colour)
    return image


def load(base: str) -> tuple[Any, Any]:
    """The model with a new head, which alone is trained, and its processor."""
    model = AutoModelForImageClassification.from_pretrained(
        base, id2label=dict(enumerate(PARTS)), ignore_mismatched_sizes=True
    )
    model.base_model.requires_grad_(False)
    return model, AutoImageProcessor.from_pretrained(base)  # type: ignore[no-untyped-call]


def found(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Found the mesh."""
    model, processor = load(base)
    return shoal.found_mesh(directory, model, processor=processor, **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 50, rate: float = 3e-3) -> None:
    """One workshop's program."""
    model, processor = load(base)
    draw = random.Random(member)
    rows = [
        {"pixel_values": processor(picture([*PARTS][kind], draw)).pixel_values[0], "labels": kind}
        for kind in ((0, 1, 2), (1, 2, 3))[member] * 30
    ]
    arguments = TrainingArguments(
        str(node / "trainer"),
        max_steps=steps,
        learning_rate=rate,
        per_device_train_batch_size=2,
        save_strategy="no",
    )
    Trainer(model, arguments, train_dataset=rows, callbacks=[shoal.MeshCallback(node)]).train()


def score(checkpoint: Path) -> float:
    """The share of new pictures whose part is told."""
    tell = pipeline("image-classification", model=str(checkpoint))
    draw, parts = random.Random(2), [*PARTS] * 6
    return fmean(tell(picture(part, draw))[0]["label"] == part for part in parts)
