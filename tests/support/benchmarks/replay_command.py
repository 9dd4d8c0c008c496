"""Measures `raftq replay` on tasks that wait on real nodes: `make bench-replay-command`."""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from tests.peers.processes import process

from raftq import App, current
from raftq.local_cluster import LocalCluster

TARGET = "tests.support.benchmarks.replay_command:app"
STEPS = ("reserve", "charge", "notify")
SETUP_SECONDS_MAX = 900
app = App()


@app.durable(name="in_thread")
def in_thread(order: int) -> None:
    for name in STEPS:
        current().step(name, str, order)
    current().wait_signal("approved", "withdrawn", timeout="7d")


@app.durable(name="on_loop")
async def on_loop(order: int) -> None:
    for name in STEPS:
        await current().astep(name, str, order)
    await current().await_signal("approved", "withdrawn", timeout="7d")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=10_000)
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3, 5))
    options = parser.parse_args()
    raftq = sys.executable, "-m", "raftq"
    with (
        tempfile.TemporaryDirectory(prefix="raftq-replay-") as directory,
        LocalCluster(Path(directory), size=options.nodes) as cluster,
        closing(app),
    ):
        os.environ["RAFTQ_ADDRESSES"] = cluster.addresses
        drafts = [(on_loop if n % 2 else in_thread).draft(n) for n in range(options.tasks)]
        for start in range(0, options.tasks, 500):
            app.enqueue_many(drafts[start : start + 500])
        deadline = time.monotonic() + SETUP_SECONDS_MAX
        with process(Path(directory), *raftq, "worker", TARGET), app.new_client() as client:
            while client.queue("default").waiting < options.tasks:
                assert time.monotonic() < deadline, "the tasks have not reached their waits"
                time.sleep(0.5)
        before = os.times()
        subprocess.run([*raftq, "replay", TARGET], check=True)
        user, system, elapsed = (
            now - then for now, then in zip(os.times()[2:], before[2:], strict=True)
        )
        print(f"{elapsed:.1f} s, with {user + system:.1f} CPU seconds in the command")


if __name__ == "__main__":
    main()
