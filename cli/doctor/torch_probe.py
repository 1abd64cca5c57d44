"""Print facts about torch as JSON: `python -m shoal.cli.doctor.torch_probe`.

Runs as its own process, because loading torch takes seconds and hundreds of MiB, and a broken
torch may crash the process.
"""

import json
from contextlib import suppress
from typing import Any


def look() -> dict[str, Any]:
    """Load torch and inspect it; errors are part of the result."""
    try:
        import torch
    except BaseException as error:  # Any error of a broken installation is a result.
        return {"error": f"{type(error).__name__}: {error}".splitlines()[0][:300]}
    found: dict[str, Any] = {"version": str(torch.__version__), "cuda": torch.version.cuda or ""}
    from shoal.training.device import accelerator, has_kernels, product_name, total_memory

    found |= {"rocm": torch.version.hip or "", "kind": "cuda", "gpus": [], "too_old": []}
    # GPUs that torch lists but cannot query count as none.
    with suppress(RuntimeError, AssertionError, OSError):
        kind = accelerator()
        for index in range(torch.accelerator.device_count() if kind else 0):
            found["kind"], device = kind, torch.device(kind, index)
            if has_kernels(device):
                found["gpus"].append({"name": product_name(device), "bytes": total_memory(device)})
            else:
                found["too_old"].append(index)
    return found


if __name__ == "__main__":
    print(json.dumps(look()), flush=True)
