"""The node's side of the socket for one module, with another member that changes every weight."""

import threading
from contextlib import contextmanager

import torch

from shoal.training.optim.schedule import Schedule
from shoal.training.rounds import RoundOrder
from shoal.training.worker.program_session import ProgramConfig, ProgramSession

# What the other member adds to each weight in each round.
OTHERS = 1.0


class Stopped(Exception):
    pass


@contextmanager
def fake_node(directory, tensors, steps=4, others=OTHERS, rates=(), **settings):
    """Run rounds in a thread, and yield the list of their deltas, which is complete on exit.

    `rates` has the learning rates of the first rounds, and `settings` fields of ProgramConfig.
    """
    tensors = dict(tensors)
    shapes = [(name, tuple(each.shape)) for name, each in tensors.items()]
    config = ProgramConfig(
        directory=directory, tensors=shapes, shard_tokens=1, example_tokens=1, batch=4, **settings
    )
    session, stop, rounds = ProgramSession(config, lambda _: None), threading.Event(), Rounds()
    weights = torch.cat([each.detach().float().flatten() for each in tensors.values()])

    schedules = (Schedule(learning_rate=n, warmup_tokens=0, schedule_tokens=1) for n in rates)

    def check_stop():
        if stop.is_set():
            raise Stopped

    def run():
        try:
            while True:
                session.rebase(weights.numpy())
                delta = torch.zeros_like(weights)
                order = RoundOrder(
                    round=len(rounds),
                    steps=steps,
                    tokens_done=0,
                    tokens_per_step=1,
                    schedule=next(schedules, None),
                )
                rounds.reports.append(session.run_round(order, delta.numpy(), check_stop))
                rounds.append(delta)
                weights.add_(others - delta)
        except Stopped:
            pass

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield rounds
    finally:
        stop.set()
        session.close()
        thread.join(20)


class Rounds(list):
    def __init__(self):
        super().__init__()
        self.reports = []
