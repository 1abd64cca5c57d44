"""Where the compared systems are installed and listen. It is quick to import anywhere."""

import os
from pathlib import Path

RIVALS = Path(os.environ.get("SHOAL_RIVALS", Path(__file__).resolve().parents[2] / "runs/rivals"))
MESH_PORT = 7400
FLOWER_PORT = 8000
# What the SuperLink logs when it is ready.
FLOWER_READY = "Uvicorn running"
