"""A member's program for Shoal: python -m benchmarks.rounds.with_shoal DIRECTORY INDEX"""

import sys
from pathlib import Path

import shoal
from benchmarks.rounds.work import Work


def main(directory: Path, index: int) -> None:
    """Train until the run ends."""
    work = Work(directory, index)
    with shoal.join_training(directory / "mesh" / f"node{index}") as mesh:
        weights = mesh.receive()
        while not mesh.done:
            mesh.send(weights, examples=work.train(weights))
            weights = mesh.receive()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
