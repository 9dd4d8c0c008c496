"""A worker, and a producer that verifies every result: `python checksums.py worker|producer`.

The worker returns the SHA-256 of each task's payload. On SIGTERM it finishes its running tasks and
requeues the rest. The producer enqueues strings, waits for the results and reads each one twice. It
exits with status 0 if every task is done, every result is correct and no result has changed.

Both read RAFTQ_ADDRESSES and, for a secured cluster, RAFTQ_TOKEN_FILE and RAFTQ_TLS_CA. The
producer also reads TASKS (the number of tasks) and PACE_MS (the delay between two enqueues).
"""

import asyncio
import hashlib
import os
import sys
import time
from pathlib import Path
from typing import Final

from raftq.client import AsyncClient, TaskState
from raftq.worker import Run, run_worker

QUEUE: Final = "checksums"
TIMEOUT_SECONDS: Final = 120.0
"""The time limit of one request or one wait for a result. It is longer than any failover."""
POLL_SECONDS: Final = 0.05
ADDRESSES: Final = os.environ.get("RAFTQ_ADDRESSES", "127.0.0.1:7601")
TLS_CA: Final = os.environ.get("RAFTQ_TLS_CA")


def token() -> str | None:
    """Return the API token from RAFTQ_TOKEN_FILE, if that is set."""
    file = os.environ.get("RAFTQ_TOKEN_FILE")
    return Path(file).read_text().strip() if file else None


# ---------------------------------------------------------------- the worker


async def handle(run: Run) -> bytes:
    """Return the digest and the fencing token, which distinguishes two attempts of a task."""
    return f"{hashlib.sha256(run.payload).hexdigest()} {run.token}".encode()


async def work() -> bool:
    """Run tasks until SIGTERM."""
    await run_worker(ADDRESSES, QUEUE, handle, token=token(), tls_ca=TLS_CA)
    return True


# ---------------------------------------------------------------- the producer


async def enqueue_all(client: AsyncClient, tasks: int, pace_seconds: float) -> dict[bytes, bytes]:
    """Enqueue the tasks one at a time, and return their payloads by task id."""
    accepted: dict[bytes, bytes] = {}
    slowest = 0.0
    for number in range(tasks):
        payload = f"text number {number}".encode()
        started_at = time.monotonic()
        task = await client.enqueue(QUEUE, payload)
        slowest = max(slowest, time.monotonic() - started_at)
        accepted[task.id] = payload
        if number % 500 == 0:
            print(f"accepted {number + 1} of {tasks}", flush=True)
        await asyncio.sleep(pace_seconds)
    print(f"accepted all; the slowest enqueue took {slowest * 1_000:.0f} ms", flush=True)
    return accepted


async def result_of(client: AsyncClient, task_id: bytes) -> bytes | None:
    """Wait until a task is done, and return its result."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while (status := await client.task(task_id)).state is not TaskState.DONE:
            await asyncio.sleep(POLL_SECONDS)
    return status.result


def is_correct(payload: bytes, result: bytes | None) -> bool:
    """Return whether a result contains the payload's digest."""
    return (result or b"").split()[:1] == [hashlib.sha256(payload).hexdigest().encode()]


async def produce() -> bool:
    """Enqueue the tasks, verify their results, and return whether all are correct."""
    tasks = int(os.environ.get("TASKS", "1000"))
    pace_seconds = float(os.environ.get("PACE_MS", "5")) / 1_000
    async with AsyncClient(
        ADDRESSES, name="producer", timeout=TIMEOUT_SECONDS, token=token(), tls_ca=TLS_CA
    ) as client:
        accepted = await enqueue_all(client, tasks, pace_seconds)
        first = {task_id: await result_of(client, task_id) for task_id in accepted}
        again = {task_id: await result_of(client, task_id) for task_id in accepted}
    right = sum(is_correct(payload, first[task_id]) for task_id, payload in accepted.items())
    changed = sum(first[task_id] != again[task_id] for task_id in accepted)
    print(f"tasks {tasks}, accepted {len(accepted)}, right {right}, changed {changed}", flush=True)
    return len(accepted) == right == tasks and changed == 0


if __name__ == "__main__":
    roles = {"worker": work, "producer": produce}
    if sys.argv[1:] not in ([role] for role in roles):
        sys.exit(f"usage: checksums.py {'|'.join(roles)}")
    sys.exit(0 if asyncio.run(roles[sys.argv[1]]()) else 1)
