"""The same as a member of a mesh."""

import torch

import shoal
from benchmarks.own_programs.work import LEARNING_RATE, Work


def main() -> None:
    """Train, and keep the result."""
    work = Work.given()
    model = work.model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    with shoal.join_training(work.directory / "mesh" / f"node{work.index}", model) as mesh:
        for batch in work.batches():
            loss = model(input_ids=batch, labels=batch).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            mesh.step(examples=len(batch), loss=loss)
    work.keep(model)


if __name__ == "__main__":
    main()
