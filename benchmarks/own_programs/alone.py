"""Fine-tune a language model on text."""

import torch

from benchmarks.own_programs.work import LEARNING_RATE, Work


def main() -> None:
    """Train, and keep the result."""
    work = Work.given()
    model = work.model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    for batch in work.batches():
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    work.keep(model)


if __name__ == "__main__":
    main()
