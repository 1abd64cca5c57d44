"""Two pharmacies fine-tune FLAN-T5 to explain prescriptions in plain words, with Seq2SeqTrainer.

Each pharmacy uses three of the six abbreviations.
"""

from pathlib import Path
from typing import Any

from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
)

import shoal

BASE = "google/flan-t5-small"
PLAIN = {
    "bid": "twice daily", "prn": "when needed", "nocte": "at night",
    "stat": "right now", "ac": "before meals", "po": "by mouth",
}  # fmt: skip
DRUGS = ("aspirin", "iron", "zinc", "insulin", "calcium", "magnesium")


def pairs(*, new: bool) -> list[list[tuple[str, str]]]:
    """Return prescriptions and meanings per abbreviation. `new` selects the held-out ones."""
    return [
        [
            (f"Explain: {drug} {short}", f"Take {drug} {plain}.")
            for column, drug in enumerate(DRUGS)
            if ((row + column) % 3 == 0) == new
        ]
        for row, (short, plain) in enumerate(PLAIN.items())
    ]


def create_mesh(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Create the mesh from a directory or a model on the Hugging Face Hub."""
    return shoal.create_mesh(directory, base if Path(base).is_dir() else f"hub:{base}", **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 80, rate: float = 1e-3) -> None:
    """Train as one pharmacy."""
    model = AutoModelForSeq2SeqLM.from_pretrained(base)
    tokenizer = AutoTokenizer.from_pretrained(base)
    own = [pair for some in pairs(new=False)[member::2] for pair in some]
    rows: Any = [tokenizer(text, text_target=meaning) for text, meaning in own]
    arguments = Seq2SeqTrainingArguments(
        str(node / "trainer"), max_steps=steps, learning_rate=rate, save_strategy="no"
    )
    Seq2SeqTrainer(
        model,
        arguments,
        train_dataset=rows,
        data_collator=DataCollatorForSeq2Seq(tokenizer, model),
        callbacks=[shoal.MeshCallback(node)],
    ).train()


def score(checkpoint: Path) -> float:
    """Return the exact-match accuracy on held-out prescriptions."""
    model = AutoModelForSeq2SeqLM.from_pretrained(checkpoint)
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    references = dict(pair for some in pairs(new=True) for pair in some)
    inputs = tokenizer([*references], padding=True, return_tensors="pt")
    predictions = tokenizer.batch_decode(model.generate(**inputs), skip_special_tokens=True)
    return sum(a == b for a, b in zip(predictions, references.values(), strict=True)) / len(
        references
    )
