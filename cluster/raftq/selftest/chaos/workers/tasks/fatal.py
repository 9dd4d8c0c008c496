"""Tasks that break the whole worker process. No worker can prevent that, so they are faults."""

import os
import time
from typing import Final

from raftq.selftest.chaos.workers.tasks.registry import AT_LIMIT, chaos_task

FATAL: Final = ("end-worker", "hang", "block")

_LOST: Final = "lease ran out"


@chaos_task("end-worker", ["thread"], dies_of=_LOST, crashes_max=1)
def end_worker(_text: str) -> None:
    os._exit(3)


@chaos_task("hang", ["thread"], dies_of=AT_LIMIT)
def hang(_text: str) -> None:
    """Ignore every interruption, so that only killing the process helps."""
    while True:
        try:
            time.sleep(60)
        except BaseException:
            continue


@chaos_task("block", ["async"], dies_of=AT_LIMIT)
async def block(_text: str) -> None:
    """Block the event loop that all async tasks share."""
    while True:
        time.sleep(0.01)
