"""Serve 1,000 tenants and a noisy one on three nodes, kill the leader, and check the ledger.

The exit status is 1 if a limit was exceeded or a tenant starved.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from export_ledger import Entry, checks, read
from exports import app, export

from raftq.local_cluster import LocalCluster

TENANTS: Final = [f"tenant-{number}" for number in range(1_000)]
NOISY: Final = "noisy"
NOISY_TASKS: Final = 2_000
NOISY_TASKS_AWAITED: Final = 40
TIMEOUT_SECONDS: Final = 120.0


def enqueue(*, is_limited: bool) -> None:
    """Put the noisy tenant's backlog first. Short tasks reach a rate, and long ones fill slots."""
    task = export if is_limited else export.options(limit_key=None, fair_key=None)
    app.enqueue_many(task.draft(NOISY, 0 if n % 20 < 10 else 0.4) for n in range(NOISY_TASKS))
    app.enqueue_many(task.draft(name, 0 if n < 500 else 0.2) for n, name in enumerate(TENANTS))


@contextmanager
def workers() -> Generator[None]:
    """Run two worker processes, which have far more slots than the limits allow."""
    command = [sys.executable, "-m", "raftq", "worker", "exports:app", "--log-level", "error"]
    command += ["--processes", "2", "--concurrency", "50"]
    with subprocess.Popen(command, cwd=Path(__file__).parent) as process:
        try:
            yield
        finally:
            process.terminate()


def wait_until(ledger: Path, condition: Callable[[list[Entry]], bool]) -> None:
    """Return when the ledger meets a condition, or at the deadline. The checks report a stall."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition(read(ledger)) and time.monotonic() < deadline:
        time.sleep(0.2)


def is_complete(entries: list[Entry]) -> bool:
    tenants = [entry.tenant for entry in entries]
    return len(set(tenants)) > len(TENANTS) and tenants.count(NOISY) >= NOISY_TASKS_AWAITED


def run(directory: Path, *, is_limited: bool) -> list[Entry]:
    ledger = directory / "ledger.jsonl"
    ledger.touch()
    with LocalCluster(directory / "nodes") as cluster, app:
        os.environ.update(RAFTQ_ADDRESSES=cluster.addresses, EXPORT_LEDGER=str(ledger))
        enqueue(is_limited=is_limited)
        print(f"enqueued {NOISY_TASKS} tasks of one tenant, then 1 each of {len(TENANTS)} others")
        with workers():
            wait_until(ledger, lambda entries: len(entries) >= 300)
            leader = cluster.wait_leader()
            leader.kill()
            print(f"killed the leader {leader.id} after {len(read(ledger))} tasks")
            wait_until(ledger, is_complete)
    return read(ledger)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--unlimited", action="store_true", help="enqueue the calls without keys")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftq-tenants-") as directory:
        entries = run(Path(directory), is_limited=not arguments.unlimited)
    print(f"ran {len(entries)} tasks, {sum(x.tenant == NOISY for x in entries)} of them noisy")
    results = checks(entries, TENANTS, NOISY)
    for check in results:
        verdict = "ok" if check.has_passed else "FAILED"
        print(f"{verdict:6} {check.name}: {check.measured} (at most {check.allowed})")
    sys.exit(0 if all(check.has_passed for check in results) else 1)


if __name__ == "__main__":
    main()
