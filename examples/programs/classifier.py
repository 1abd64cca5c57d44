"""Two hospitals tune DistilBERT to sort notes into wards, with the Trainer of transformers.

Each has notes of three wards of five.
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


def found(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Found the mesh."""
    model, tokenizer = load(base)
    return shoal.found_mesh(directory, model, processor=tokenizer, **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 80, rate: float = 1e-4) -> None:
    """One hospital's program."""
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
    """The share of new notes that go to the right ward."""
    sort = pipeline("text-classification", model=str(checkpoint))
    notes = [(NEW_NOTE.format(sign), ward) for ward, signs in WARDS.items() for sign in signs]
    return fmean(sort(note)[0]["label"] == ward for note, ward in notes)
