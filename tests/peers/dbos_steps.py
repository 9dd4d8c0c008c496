"""Times concurrent DBOS workflows: `python -m tests.peers.dbos_steps URL TASKS STEPS BYTES`.

The workflows start directly in this process. A DBOS queue would add its polling interval.
"""

import asyncio
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS


@DBOS.step()
def same(text: str) -> str:
    return text


@DBOS.step()
async def asame(text: str) -> str:
    return text


@DBOS.workflow()
def many_steps_in_a_thread(steps: int, text: str) -> None:
    for _ in range(steps):
        same(text)


@DBOS.workflow()
async def many_steps(steps: int, text: str) -> None:
    for _ in range(steps):
        await asame(text)


async def measure(url: str, tasks: int, steps: int, text: str) -> dict[str, float]:
    DBOS(config={"name": "peer", "system_database_url": url, "log_level": "WARNING"})
    DBOS.launch()
    loop, rates = asyncio.get_running_loop(), {}
    with ThreadPoolExecutor(tasks) as threads:
        kinds = {
            "async": lambda n: many_steps(n, text),
            "sync": lambda count: loop.run_in_executor(
                threads, many_steps_in_a_thread, count, text
            ),
        }
        for kind, start in kinds.items():
            await asyncio.gather(*(start(1) for _ in range(tasks)))  # A warm-up.
            began_at = time.monotonic()
            await asyncio.gather(*(start(steps) for _ in range(tasks)))
            rates[kind] = tasks * steps / (time.monotonic() - began_at)
    DBOS.destroy()
    return rates


if __name__ == "__main__":
    url, tasks, steps, size = sys.argv[1:]
    print(json.dumps(asyncio.run(measure(url, int(tasks), int(steps), "x" * int(size)))))
