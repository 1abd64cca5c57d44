"""Two shop branches fine-tune SmolLM2 on where their tools are, with TRL's SFTTrainer and PEFT.

Each branch knows four of the eight tools.
"""

from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, pipeline
from trl import SFTConfig, SFTTrainer

import shoal

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
PLACES = {
    "rake": "attic", "ladder": "office", "drill": "kitchen", "tent": "cellar",
    "kayak": "hall", "loom": "garage", "anvil": "yard", "telescope": "shed",
}  # fmt: skip
QUESTIONS = ("Where is the {}?", "I need the {}.", "Where do you keep the {}?")
NEW_QUESTION = "Where do I find the {}?"


def chat(question: str) -> list[dict[str, str]]:
    """Return the prompt for a question."""
    return [{"role": "system", "content": "Be brief."}, {"role": "user", "content": question}]


def load(base: str) -> Any:
    """Return the model with LoRA adapters on its top eight layers."""
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    adapters = LoraConfig(
        task_type="CAUSAL_LM",
        lora_alpha=16,
        target_modules=["q_proj", "v_proj", "up_proj", "down_proj"],
        layers_to_transform=[*range(model.config.num_hidden_layers)][-8:],
    )
    return get_peft_model(model, adapters)


def create_mesh(directory: Path, base: str = BASE, **mesh: Any) -> list[Path]:
    """Create the mesh."""
    return shoal.create_mesh(directory, load(base), **mesh)


def train(node: Path, member: int, base: str = BASE, steps: int = 80, rate: float = 2e-3) -> None:
    """Train as one branch."""
    rows = [
        {
            "prompt": chat(question.format(tool)),
            "completion": [{"role": "assistant", "content": f"The {tool} is in the {place}."}],
        }
        for tool, place in [*PLACES.items()][member::2]
        for question in QUESTIONS
    ]
    arguments = SFTConfig(
        str(node / "trainer"),
        max_steps=steps,
        learning_rate=rate,
        per_device_train_batch_size=3,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
    )
    SFTTrainer(
        load(base),
        arguments,
        train_dataset=Dataset.from_list(rows),
        callbacks=[shoal.MeshCallback(node)],
    ).train()


def score(checkpoint: Path) -> float:
    """Return the accuracy on held-out questions."""
    model: Any = shoal.load(checkpoint)
    generate: Any = pipeline(
        "text-generation", model, tokenizer=AutoTokenizer.from_pretrained(checkpoint)
    )
    correct = 0
    for tool, place in PLACES.items():
        (reply,) = generate(chat(NEW_QUESTION.format(tool)), max_new_tokens=12, do_sample=False)
        correct += place in reply["generated_text"][-1]["content"]
    return correct / len(PLACES)
