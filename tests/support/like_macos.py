"""Run a shoal command on Linux without what macOS lacks, and without forking.

    python -m tests.support.like_macos run DIRECTORY

Without arguments, this is the node's training process.
"""

import ctypes
import mmap
import os
import sys

LINUX_ONLY = (
    *("eventfd", "fdatasync", "getxattr", "memfd_create", "pidfd_open", "pipe2", "posix_fadvise"),
    *("posix_fallocate", "sched_getaffinity", "sched_setaffinity", "sched_getscheduler"),
    *("O_DIRECT", "O_PATH"),
)
GLIBC_ONLY = ("mallopt", "malloc_trim")
DIRECTORIES = ("/proc/self/fd", "/dev/shm")


def remove_linux() -> None:
    """Remove these calls and directories from this process, and make forking an error."""
    for name in LINUX_ONLY:
        vars(os).pop(name, None)
    os.process_cpu_count = os.cpu_count
    del mmap.MADV_REMOVE
    symbol, is_directory, access = ctypes.CDLL.__getitem__, os.path.isdir, os.access
    ctypes.CDLL.__getitem__ = lambda self, name: symbol(self, "-" if name in GLIBC_ONLY else name)
    os.path.isdir = lambda path: path not in DIRECTORIES and is_directory(path)
    os.access = lambda path, *more, **named: (
        path not in DIRECTORIES and access(path, *more, **named)
    )

    def fork() -> int:
        raise AssertionError("forking is not safe on macOS")

    os.fork = fork


if __name__ == "__main__":
    remove_linux()
    if sys.argv[1:]:
        from shoal.cli.entry import main
        from shoal.node.daemon import trainer_process

        trainer_process.FORKS = False
        trainer_process.WORKER = (sys.executable, "-m", "tests.support.like_macos")
    else:
        from shoal.training.worker.__main__ import main
    sys.exit(main())
