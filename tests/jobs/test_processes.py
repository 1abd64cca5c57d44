"""The daemon tells a process that computes from one that hangs."""

import asyncio
import sys

import pytest

from shoal.jobs.core import processes

# It answers once its input has a line. The first variant computes until then.
CHILD = """
import select, sys
print("ready", flush=True)
while not select.select([sys.stdin], [], [], {})[0]:
    pass
print("done")
"""


@pytest.mark.parametrize("computes", [True, False])
def test_only_a_process_that_computes_is_at_work(monkeypatch, computes):
    monkeypatch.setattr(processes, "LOOK_S", 0.05)
    steps, looks, cpu_s = [], [], processes._cpu_s
    monkeypatch.setattr(processes, "_cpu_s", lambda pid: looks.append(pid) or cpu_s(pid))

    async def watch():
        code, pipe = CHILD.format(0 if computes else None), asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", code, stdin=pipe, stdout=pipe
        )
        await child.stdout.readline()
        line = asyncio.create_task(processes.next_line(child, lambda: steps.append(1)))
        while len(steps) < 3 if computes else len(looks) < 10:
            await asyncio.wait([line], timeout=0.05)
        child.stdin.close()
        assert await line == b"done\n"
        await child.wait()

    asyncio.run(watch())
    assert (len(steps) >= 3) == computes
