"""Compares durable steps with DBOS on a local PostgreSQL. Both use fsync, and they take turns."""

import argparse
import json
import sys
import tempfile
from collections import defaultdict
from importlib.metadata import version
from pathlib import Path
from statistics import median

from tests.peers.processes import NotMeasured, output_of
from tests.support.postgres_server import NoPostgres, postgres_program, running_postgres

from raftq.selftest.bench.bench_cluster import Scale, opened_cluster
from raftq.selftest.bench.machine import describe_machine
from raftq.selftest.bench.results import PER_SECOND
from raftq.selftest.bench.steps import CONCURRENT_TASKS, concurrent_steps, steps_per_task


def measure_round(directory, scale):
    """Yield the system, the kind of function and the steps per second."""
    with (
        tempfile.TemporaryDirectory(prefix="raftq-nodes-", dir=directory) as data,
        opened_cluster(Path(data), scale) as bench,
    ):
        steps = steps_per_task(bench)
        for sample in concurrent_steps(bench):
            if sample.unit == PER_SECOND:
                yield "raftq", sample.what.rpartition(" ")[2], sample.value
    with running_postgres(directory, fsync=True) as url:
        arguments = (f"{url}/peer", CONCURRENT_TASKS, steps, scale.payload_bytes)
        found = output_of(
            sys.executable, "-m", "tests.peers.dbos_steps", *arguments, timeout_seconds=900
        )
    for kind, rate in json.loads(found.splitlines()[-1]).items():
        yield "DBOS", kind, rate


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--seconds", type=float, default=4, help="each task has 25 steps for each")
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="must be on a real disk")
    options = parser.parse_args()
    server = output_of(postgres_program("postgres"), "--version").strip()
    print(json.dumps(describe_machine(options.directory)))
    print(f"raftq on {options.nodes} nodes; DBOS {version('dbos')} on one {server}")
    rates = defaultdict(list)
    for _ in range(options.rounds):
        scale = Scale(options.nodes, options.seconds)
        for system, kind, rate in measure_round(options.directory, scale):
            rates[system, kind].append(rate)
    print(f"Steps per second with {CONCURRENT_TASKS} concurrent tasks in one process:")
    for kind in ("async", "sync"):
        ours, theirs = median(rates["raftq", kind]), median(rates["DBOS", kind])
        print(f"{kind:>6}: raftq {ours:,.0f}, DBOS {theirs:,.0f} ({ours / theirs:.1f} times)")


if __name__ == "__main__":
    try:
        main()
    except (NotMeasured, NoPostgres) as error:
        sys.exit(str(error))
