"""Two workshops fine-tune ViT to classify images of parts, with the Transformers Trainer.

Each workshop has images of three of the four parts.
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
# The number of corners and the colour.
PARTS = {"wedge": (3, "peru"), "tile": (4, "teal"), "nut": (6, "gray"), "disc": (40, "gold")}


def draw_part(part: str, rng: random.Random) -> Image.Image:
    """Draw a part at a random position and angle."""
    image = Image.new("RGB", (224, 224), "white")
    corners, colour = PARTS[part]
    circle = (rng.randint(90, 134), rng.randint(90, 134), rng.randint(60, 90))
    ImageDraw.Draw(image).regular_polygon(circle, corners, rng.randrange(360), fill=colour)
    return image


def load(base: str) -> tuple[Any, Any]:
    """Return the frozen model with a new trainable head, and its processor."""
    model = AutoModelForImageClassification.from_pretrained(
        base, id2label=dict(enumerate(PARTS)), ignore_mismatched_sizes=True
    )
    model.base_model.requires_grad_(False)
    return model, AutoImageProcessor.from_pretrained(base)


def create_mesh(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Create the mesh."""
    model, processor = load(base)
    return shoal.create_mesh(directory, model, processor=processor, **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 50, rate: float = 3e-3) -> None:
    """Train as one workshop."""
    model, processor = load(base)
    rng = random.Random(member)
    rows = [
        {"pixel_values": processor(draw_part([*PARTS][kind], rng)).pixel_values[0], "labels": kind}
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
    """Return the accuracy on new images."""
    classify = pipeline("image-classification", model=str(checkpoint))
    rng, parts = random.Random(2), [*PARTS] * 6
    return fmean(classify(draw_part(part, rng))[0]["label"] == part for part in parts)
