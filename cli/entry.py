"""Where the installed `shoal` command begins."""

import atexit
import gc
import sys

# Checked first, because the imports below need POSIX modules.
if sys.platform == "win32":
    sys.exit("error: Shoal runs on Windows only in WSL2; see https://aka.ms/wsl")

from shoal.cli.main import main

__all__ = ["main"]

# On exit, the garbage collector would spend a second on the objects of torch and transformers.
atexit.register(gc.freeze)
