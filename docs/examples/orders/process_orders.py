"""Process orders with an approval step, while the leader and the workers are killed.

Every receipt has a random number, so a step that was recorded twice would return two different
ones. The program exits with status 1 if that happened, if an order has a wrong result, or if the
calls of one step had different idempotency keys.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Final

from orders import app, fulfil

from raftq.local_cluster import LocalCluster

TIMEOUT_SECONDS: Final = 100.0
STEPS_PER_ORDER: Final = 3


def start_worker() -> subprocess.Popen[bytes]:
    """Start `raftq worker`. Its short lease lets another one take over soon after it dies."""
    options = ["--concurrency", "3", "--lease", "2s", "--log-level", "error"]
    return subprocess.Popen(
        [sys.executable, "-m", "raftq", "worker", "orders:app", *options], cwd=Path(__file__).parent
    )


def kill_worker(supervisor: subprocess.Popen[bytes]) -> None:
    """Send SIGKILL to the process that runs the tasks. Its supervisor starts a new one."""
    listed = subprocess.run(["ps", "-A", "-o", "ppid=,pid="], capture_output=True, check=True)
    for parent, pid in (map(int, line.split()) for line in listed.stdout.splitlines()):
        if parent == supervisor.pid:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def lines_of(path: Path) -> list[list[str]]:
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


def values_by_step(path: Path) -> dict[tuple[str, str], set[str]]:
    found: dict[tuple[str, str], set[str]] = defaultdict(set)
    for order, service, value in lines_of(path):
        found[order, service].add(value)
    return found


def wait_for_calls(directory: Path, count: int) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while len(lines_of(directory / "calls")) < count:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the workers did not make {count} calls")
        time.sleep(0.01)


def process_orders(
    cluster: LocalCluster, workers: list[subprocess.Popen[bytes]], directory: Path, orders: int
) -> int:
    """Run the orders and inject the faults. Return the number of correct results."""
    jobs = [fulfil.enqueue(order) for order in range(orders)]
    wait_for_calls(directory, orders // 2)
    kill_worker(workers[0])
    print("SIGKILL to the first worker")
    wait_for_calls(directory, orders)
    leader = cluster.wait_leader()
    leader.kill()
    print(f"SIGKILL to the leader, {leader.id}")
    # Some orders are not waiting for their answer yet. The cluster keeps it for them.
    for order, job in enumerate(jobs):
        job.signal("approved" if order % 4 else "rejected", {"by": "accounting"})
    leader.start()
    wait_for_calls(directory, 2 * orders + orders // 4)
    kill_worker(workers[1])
    print("SIGKILL to the second worker")
    expected = [f"{'ship' if order % 4 else 'refund'} by accounting" for order in range(orders)]
    results = app.gather(jobs, timeout=TIMEOUT_SECONDS)
    return sum(result == wanted for result, wanted in zip(results, expected, strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--orders", type=int, default=100, help="the number of orders")
    orders = parser.parse_args().orders
    with (
        tempfile.TemporaryDirectory(prefix="raftq-orders-") as name,
        LocalCluster(Path(name) / "nodes") as cluster,
        app,
    ):
        directory = Path(name)
        os.environ.update(RAFTQ_ADDRESSES=cluster.addresses, ORDERS_DIRECTORY=name)
        workers = [start_worker(), start_worker()]
        try:
            correct = process_orders(cluster, workers, directory, orders)
        finally:
            for worker in workers:
                worker.terminate()
            for worker in workers:
                worker.wait()
        receipts, keys = values_by_step(directory / "receipts"), values_by_step(directory / "calls")
        repeated = len(lines_of(directory / "calls")) - len(keys)
    twice = sum(len(numbers) > 1 for numbers in receipts.values())
    changed = sum(len(each) > 1 for each in keys.values())
    print(
        f"orders {orders}, correct {correct}, steps {len(receipts)}, recorded twice {twice}, "
        f"changed keys {changed}, calls repeated with the same key {repeated}"
    )
    is_complete = correct == orders and len(receipts) == STEPS_PER_ORDER * orders
    sys.exit(0 if is_complete and not twice and not changed else 1)


if __name__ == "__main__":
    main()
