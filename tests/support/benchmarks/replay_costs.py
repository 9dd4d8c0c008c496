"""Measures what the replays of durable tasks cost a real worker: `make bench-replays`."""

import argparse
import os
import sys
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from tests.peers.processes import process

from raftq import App, Conflict, current
from raftq.local_cluster import LocalCluster

MODULE = "tests.support.benchmarks.replay_costs"
PAGE = 100
TIMEOUT = "10m"
app = App()
runs = []


@dataclass
class Item:
    number: int
    name: str
    tags: list[str]


@app.task(name="echo")
def echo(number: int) -> int:
    return number


@app.task(name="number_of")
def number_of(item: Item) -> int:
    return item.number


CHILDREN = {
    "int": echo.s,
    "dataclass": lambda n: number_of.s(Item(n, f"item {n}", ["new", "paid"])),
    "chain": lambda n: echo.s(n) | echo.s(),
}


@app.durable(name="parent")
def parent(kind: str, count: int) -> int:
    run, total = current(), 0
    for page in range(0, count, PAGE):
        work = app.group(CHILDREN[kind](n) for n in range(page, min(page + PAGE, count)))
        total += sum(run.join(f"join {page}", run.spawn(f"spawn {page}", work)))
    return total


@app.durable(name="receive")
def receive(count: int) -> int:
    run = current()
    runs.append(run.task_id)
    for _ in range(count):
        run.wait_signal("event")
    return runs.count(run.task_id)


@app.task(name="cpu_seconds")
def cpu_seconds() -> float:
    return time.process_time()


def measure_children(kind, count):
    before = cpu_seconds.enqueue().result(TIMEOUT)
    assert parent.enqueue(kind, count).result(TIMEOUT) == sum(range(count))
    seconds = cpu_seconds.enqueue().result(TIMEOUT) - before
    print(f"{count:,} children ({kind}) in pages of {PAGE}: {seconds:.2f} CPU seconds")


def measure_signals():
    job = receive.options(confirm_within=TIMEOUT).enqueue(100)
    for _ in range(100):
        job.signal("event")
    job.confirm()
    print(f"100 signals that have arrived: {job.result(TIMEOUT)} runs")
    job = receive.enqueue(900)
    for sent in range(900):
        try:
            job.signal("event")
        except Conflict:
            job.cancel()
            print(f"900 signals of one sender: the task overflowed after {sent}")
            return
    print(f"900 signals of one sender: no overflow, {job.result(TIMEOUT)} runs")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", action="append", choices=[*CHILDREN, "signals"])
    parser.add_argument("--children", type=int, default=10_000, help="at most 5,000 chains")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3, 5))
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftq-replays-") as directory,
        LocalCluster(Path(directory), size=options.nodes) as cluster,
        closing(app),
    ):
        os.environ["RAFTQ_ADDRESSES"] = cluster.addresses
        with process(Path(directory), sys.executable, "-m", "raftq", "worker", f"{MODULE}:app"):
            for case in options.case or ["int", "dataclass", "signals"]:
                if case == "signals":
                    measure_signals()
                else:
                    measure_children(case, options.children)


if __name__ == "__main__":
    main()
