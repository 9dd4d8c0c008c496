"""Compares feeds with the streams of DBOS on a local PostgreSQL. Both use fsync, and take turns."""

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
from raftq.selftest.bench.feeds import ITEMS_PER_SECOND, STREAMS, many_feeds
from raftq.selftest.bench.machine import describe_machine


def measure_round(directory, scale):
    """Yield the system, its items per second, and its p99 from the writer to the reader."""
    with (
        tempfile.TemporaryDirectory(prefix="raftq-nodes-", dir=directory) as data,
        opened_cluster(Path(data), scale) as bench,
    ):
        figures = {sample.what: sample.value for sample in many_feeds(bench)}
    yield "raftq", figures["items"], figures["emit to reader, p99"]
    with running_postgres(directory, fsync=True) as url:
        arguments = (f"{url}/peer", scale.tasks, ITEMS_PER_SECOND, scale.seconds)
        output = output_of(
            sys.executable, "-m", "tests.peers.dbos_feeds", *arguments, timeout_seconds=900
        )
    figures = json.loads(output.splitlines()[-1])
    yield "DBOS", figures["rate"], figures["p99"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--streams", type=int, default=STREAMS, help=f"at most {STREAMS}")
    parser.add_argument("--directory", type=Path, default="/var/tmp", help="must be on a real disk")
    options = parser.parse_args()
    server = output_of(postgres_program("postgres"), "--version").strip()
    print(json.dumps(describe_machine(options.directory)))
    print(f"raftq on {options.nodes} nodes; DBOS {version('dbos')} on one {server}")
    scale = Scale(options.nodes, options.seconds, tasks=min(options.streams, STREAMS))
    rates, delays = defaultdict(list), defaultdict(list)
    for _ in range(options.rounds):
        for system, rate, p99_ms in measure_round(options.directory, scale):
            rates[system].append(rate)
            delays[system].append(p99_ms)
    print(f"{scale.tasks} tasks that each offer {ITEMS_PER_SECOND} items a second to a reader:")
    for system, measured in rates.items():
        print(f"{system:>6}: {median(measured):,.0f} items/s, p99 {median(delays[system]):,.0f} ms")
    print(f"raftq delivered {median(rates['raftq']) / median(rates['DBOS']):.1f} times as many")


if __name__ == "__main__":
    try:
        main()
    except (NotMeasured, NoPostgres) as error:
        sys.exit(str(error))
