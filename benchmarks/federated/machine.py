"""Describe the machine that a result was measured on."""

import platform
import re
from pathlib import Path

CPU_INFO = Path("/proc/cpuinfo")
# Best first. Virtual machines often have one model name for several generations of a CPU.
INSTRUCTIONS = {
    "amx_bf16": "AMX",
    "avx512_bf16": "AVX-512 and bfloat16",
    "avx512_vnni": "AVX-512 and VNNI",
    "avx512f": "AVX-512",
    "avx2": "AVX2",
}


def cpu_name() -> str:
    """Return the CPU's model, with its best instructions for matrix products."""
    info = CPU_INFO.read_text() if CPU_INFO.exists() else ""
    model, flags = re.search(r"model name\s*: (.*)", info), {*info.split()}
    best = next((f" with {name}" for flag, name in INSTRUCTIONS.items() if flag in flags), "")
    return (re.sub(r"\(R\)| Processor| @.*", "", model[1]) if model else platform.machine()) + best
