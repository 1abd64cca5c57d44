"""`python -m shoal.node.jobs.deciding JOB`: decide on a job as the site's policy says.

The daemon starts this process, so that it never loads data or PyTorch itself. The first line of
input holds the daemon's settings. The output says why the job was not accepted.
"""

import json
import os
import sys
import threading

from shoal.node.jobs.consent import decide
from shoal.node.jobs.site import Site
from shoal.node.settings.node_settings import Settings
from shoal.training.process import limit_threads


def _end_with_input() -> None:
    while os.read(0, 1):
        pass
    os._exit(1)


def main() -> None:
    """Decide, and print the reason for not accepting."""
    site = Site.of(Settings(**json.loads(sys.stdin.buffer.readline())))
    threading.Thread(target=_end_with_input, daemon=True).start()
    limit_threads(site.settings.train.threads)
    # Libraries may print too.
    with os.fdopen(os.dup(1), "w", encoding="utf-8", errors="replace") as answer:
        os.dup2(2, 1)
        answer.write(decide(site, site.job(sys.argv[1])))
    # Unloading PyTorch would take another second.
    os._exit(0)


if __name__ == "__main__":
    main()
