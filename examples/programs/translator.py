"""Two pharmacies teach FLAN-T5 to put prescriptions into plain words, with Seq2SeqTrainer.

Each uses three abbreviations of six.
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
    """Prescriptions and their meanings, for each abbreviation. new: those that nobody trains on."""
    return [
        [
            (f"Explain: {drug} {short}", f"Take {drug} {plain}.")
            for column, drug in enumerate(DRUGS)
            if ((row + column) % 3 == 0) == new
        ]
        for row, (short, plain) in enumerate(PLAIN.items())
    ]


def found(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Found the mesh, of a directory or a model of the hub."""
    return shoal.found_mesh(directory, base if Path(base).is_dir() else f"hub:{base}", **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 80, rate: float = 1e-3) -> None:
    """One pharmacy's program."""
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
    """The share of new prescriptions that are explained, word for word."""
    model = AutoModelForSeq2SeqLM.from_pretrained(checkpoint)
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    wanted = dict(pair for some in pairs(new=True) for pair in some)
    given = tokenizer([*wanted], padding=True, return_tensors="pt")
    said = tokenizer.batch_decode(model.generate(**given), skip_special_tokens=True)
    return sum(a == b for a, b in zip(said, wanted.values(), strict=True)) / len(wanted)
