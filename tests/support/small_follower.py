"""The command line with only a follower's libraries, and with faults that the environment names.

LIE is a file that members send as the history while it exists. KILL is the moment of a switch at
which the process gets SIGKILL.
"""

import os
import signal
import sys
from pathlib import Path
from typing import Any

MISSING = ("torch", "transformers", "peft", "safetensors", "scipy", "pandas", "apsw")


def run() -> int:
    sys.modules.update(dict.fromkeys(MISSING))  # type: ignore[arg-type]
    from shoal.cli.main import main
    from shoal.node.common.grpc_environment import configure_grpc

    configure_grpc()
    from shoal.node.membership import follow_release
    from shoal.node.replication import release_download

    def kill(*arguments: object) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    if moment := os.environ.get("KILL"):
        module, name = {
            "downloaded": (release_download, "install"),
            "installed": (follow_release, "write_durably"),
            "switched": (follow_release, "discard"),
        }[moment]
        setattr(module, name, kill)
    honest = release_download.fetch_bytes

    async def fetch_history(*arguments: Any) -> bytes:
        try:
            return Path(os.environ["LIE"]).read_bytes()  # noqa: ASYNC240
        except KeyError, FileNotFoundError:
            return await honest(*arguments)

    vars(follow_release)["fetch_bytes"] = fetch_history
    return main()


if __name__ == "__main__":
    sys.exit(run())
