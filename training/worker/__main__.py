"""The training process: `python -m shoal.training.worker`, started and controlled by the node.

Commands are JSON lines on stdin, events are JSON lines on stdout (see README.md); tensors are in an
unnamed file that both processes map.

A second thread reads stdin, so that "stop" and the end of input end this process at once, even
during a computation: no orphan remains if the parent is killed. That thread starts before torch is
loaded, which takes seconds.
"""

import os
import signal
import threading
import traceback
from functools import cache, partial
from typing import NoReturn

from shoal.training.errors import TrainingError
from shoal.training.process import (
    keep_memory,
    limit_threads,
    loading,
    release_memory,
    transformers_lock,
)
from shoal.training.worker.command_loop import CommandLoop, Inbox, Outbox, read_commands
from shoal.training.worker.shared_vectors import SharedVectors


def main() -> NoReturn:
    """Read the configuration, send "ready", and train until stopped."""
    # On Ctrl-C the node closes our stdin.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    keep_memory()
    outbox, inbox = Outbox(), Inbox()
    threading.Thread(target=read_commands, args=(inbox,), name="commands", daemon=True).start()
    try:
        _serve(inbox, outbox)
    except TrainingError as error:
        if error.__cause__ is not None:
            # The author of a task needs the traceback.
            traceback.print_exc()
        message = str(error)
    except MemoryError:
        message = "training ran out of memory; lower train.batch or train.sequence"
    except Exception as error:
        traceback.print_exc()
        message = f"internal error: {type(error).__name__}: {error}"
        if type(error).__name__ == "OutOfMemoryError":
            message = "the GPU ran out of memory; lower train.batch or train.sequence"
        if type(error).__module__.startswith(("torch._dynamo", "torch._inductor")):
            why = str(error).partition("\n")[0]
            message = (
                "torch.compile failed for this model; set train.compile = false. The error was: "
                f"{why}"
            )
    _end(outbox, message)


def _serve(inbox: Inbox, outbox: Outbox) -> NoReturn:
    configuration = inbox.next()
    loading = None
    if configuration.get("cmd") == "prepare":
        limit_threads(configuration["threads"])
        loading = threading.Thread(target=_load, name="loading", daemon=True)
        loading.start()
        configuration = inbox.next()
    if configuration.pop("cmd", None) != "configure" or "memory_fd" not in configuration:
        raise AssertionError("the first command must be configure, with a memory_fd")
    memory = int(configuration.pop("memory_fd"))
    limit_threads(configuration.get("threads", 1))

    # Imported here, since OpenMP reads its number of threads when torch is loaded. A forked process
    # may already have loaded it.
    import torch

    torch.set_num_threads(int(configuration.get("threads", 1)))
    if "program" in configuration:
        from shoal.training.worker.program_session import serve_program

        serve_program(configuration["program"], memory, inbox, outbox)

    from shoal.training.device import keeps_residual
    from shoal.training.lm.corpus import Corpus
    from shoal.training.worker.session import SessionConfig, TrainingSession, read_material

    config = SessionConfig.from_json(configuration)
    leader = None
    if config.processes > 1:
        from shoal.training.worker.group import Leader

        leader = Leader(configuration, config.processes, lambda why: _end(outbox, why))
    # Lower the priority once the model is built, or when reading takes longer than a second: the
    # start should be fast, but must not slow down other programs for long.
    stand_back = cache(partial(os.nice, config.nice))

    def tell(done: int, of: int) -> None:
        stand_back()
        outbox.send("reading", done=done, of=of)

    material = read_material(config, tell)
    # The node needs this number to join, while building the model takes seconds more.
    outbox.send(
        "text",
        shard_tokens=material.shard_tokens,
        about=material.about(config.sequence),
        is_shared=isinstance(material.source, Corpus) and material.source.is_shared,
    )
    if loading is not None:
        loading.join()
    if leader is not None:
        leader.connect(config.device)
    session = TrainingSession(config, material)
    release_memory()
    if leader is not None:
        session.lead(leader)
    vectors = SharedVectors(memory, session.parameters)
    os.close(memory)
    loop = CommandLoop(session, vectors, inbox, outbox)
    if config.residual == "trainer" or (
        config.residual == "auto" and keeps_residual(session.model.device, session.parameters)
    ):
        from shoal.training.worker.residual_loop import ResidualLoop

        loop = ResidualLoop(session, vectors, inbox, outbox)
    stand_back()
    outbox.send(
        "ready",
        params=session.parameters,
        step_tokens=session.step_tokens,
        device=str(session.model.device),
        separates=session.separates,
        lower_layers=session.lower_layers,
        rehearses=session.rehearsal is not None,
        has_residual=loop.has_residual,
        questions=[[each[0][-1]["content"], each[1]] for each in session.questions],
        torch=torch.__version__,
    )
    loop.run()


def _end(outbox: Outbox, message: str) -> NoReturn:
    outbox.send("error", message=" ".join(message.split()))
    # Not sys.exit, which would wait for the reader's thread.
    os._exit(1)


def _load() -> None:
    """Import slow modules before the configuration arrives."""
    with transformers_lock, loading():
        # Imported first, because it is all that reading the data needs.
        import shoal.training.worker.session  # noqa: F401, I001
        import transformers

        # Transformers imports its parts lazily, and every model needs these.
        for part in ("AutoModelForCausalLM", "GenerationMixin", "PreTrainedModel"):
            getattr(transformers, part)


if __name__ == "__main__":
    main()
