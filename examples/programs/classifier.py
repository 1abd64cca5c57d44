"""Two hospitals fine-tune DistilBERT to classify notes by ward, with the Transformers Trainer.

Each hospital has notes for three of the five wards.
"""

from pathlib import Path
from statistics import fmean
from typing import Any

from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    pipeline,
)

import shoal

BASE = "distilbert/distilbert-base-uncased"
WARDS = {
    "cardiology": ("chest pain", "a racing heart", "a murmur", "swollen legs", "high pressure"),
    "surgery": ("a deep cut", "a hernia", "gallstones", "a burst appendix", "a wound that opened"),
    "neurology": ("a seizure", "a numb arm", "double vision", "a stroke", "migraine"),
    "paediatrics": ("teething", "colic", "measles at age four", "a croupy cough", "nappy rash"),
    "eyes": ("a cataract", "a red eye", "flashes of light", "a scratched cornea", "glaucoma"),
}
NOTES = ("Came in with {}.", "Has had {} since Monday.", "Sent here for {}.", "Again {}, no fever.")
NEW_NOTE = "Sent in for {}."


def load(base: str) -> tuple[Any, Any]:
    """The model and its tokenizer."""
    labels = dict(enumerate(WARDS))
    model = AutoModelForSequenceClassification.from_pretrained(base, id2label=labels)
    return model, AutoTokenizer.from_pretrained(base)


def create_mesh(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Create the mesh."""
    model, tokenizer = load(base)
    return shoal.create_mesh(directory, model, processor=tokenizer, **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 80, rate: float = 1e-4) -> None:
    """Train as one hospital."""
    model, tokenizer = load(base)
    rows = [
        {**tokenizer(note.format(sign)), "labels": ward}
        for ward in ((0, 1, 2), (2, 3, 4))[member]
        for sign in [*WARDS.values()][ward]
        for note in NOTES
    ]
    arguments = TrainingArguments(
        str(node / "trainer"), max_steps=steps, learning_rate=rate, save_strategy="no"
    )
    Trainer(
        model,
        arguments,
        train_dataset=rows,
        processing_class=tokenizer,
        callbacks=[shoal.MeshCallback(node)],
    ).train()


def score(checkpoint: Path) -> float:
    """Return the accuracy on held-out notes."""
    classify = pipeline("text-classification", model=str(checkpoint))
    notes = [(NEW_NOTE.format(sign), ward) for ward, signs in WARDS.items() for sign in signs]
    return fmean(classify(note)[0]["label"] == ward for note, ward in notes)
