"""An additional rank of data-parallel training, which rank 0 starts as a process.

It receives the configuration and then every step on stdin (group.py), and ends when stdin is
closed.
"""

import json
import os
import signal
import threading
import traceback
from typing import NoReturn

from shoal.training.errors import TrainingError
from shoal.training.process import limit_threads
from shoal.training.worker.command_loop import Inbox, read_commands


def main() -> NoReturn:
    """Train as rank 0 commands; after an error, report it and end."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    to_rank_0 = os.dup(1)
    os.dup2(2, 1)
    inbox = Inbox()
    threading.Thread(target=read_commands, args=(inbox,), name="commands", daemon=True).start()
    try:
        _follow(inbox)
    except TrainingError as error:
        message = str(error)
    except Exception as error:
        traceback.print_exc()
        message = f"{type(error).__name__}: {error}"
    os.write(to_rank_0, json.dumps({"message": " ".join(message.split())}).encode() + b"\n")
    os._exit(1)


def _follow(inbox: Inbox) -> NoReturn:
    configuration = inbox.next()
    rank, meeting = int(configuration.pop("rank")), str(configuration.pop("meeting"))
    limit_threads(configuration["threads"])
    import torch
    import torch.distributed as dist

    torch.set_num_threads(configuration["threads"])
    from shoal.training.worker.group import connect, shared_loss
    from shoal.training.worker.session import SessionConfig, TrainingSession

    config = SessionConfig.from_json(configuration)
    connect(config.device, rank=rank, processes=config.processes, meeting=meeting)
    session = TrainingSession(config, rank=rank)
    session.train_with(shared_loss(session.model, shard_base=config.shard_base))
    os.nice(config.nice)
    total = torch.zeros((), device=session.model.device)
    while True:
        command = inbox.next()
        match command.pop("cmd"):
            case "weights":
                dist.broadcast(session.model.flat, 0)
            case "step":
                total += session.step(**command)
            case "share":
                session.share_text(**command)
            case "evaluate" | "evaluate-all" | "batch-losses" as what:
                weights = torch.empty_like(session.model.flat)
                dist.broadcast(weights, 0)
                if what == "batch-losses":
                    session.batch_losses(weights)
                else:
                    session.evaluate(weights, full=what == "evaluate-all")
            case "loss":
                dist.all_reduce(total)
                total.zero_()


if __name__ == "__main__":
    main()
