"""Compares durable steps with DBOS on a local PostgreSQL. Both use fsync, and they take turns."""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from statistics import median

from tests.peers.processes import NotMeasured, output_of

from raftq.local_cluster import free_ports
from raftq.selftest.bench.bench_cluster import Scale, opened_cluster
from raftq.selftest.bench.machine import describe_machine
from raftq.selftest.bench.results import PER_SECOND
from raftq.selftest.bench.steps import CONCURRENT_TASKS, concurrent_steps, steps_per_task


def postgres_program(name):
    debian = sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")), reverse=True)
    program = shutil.which(name, path=os.pathsep.join([os.environ["PATH"], *debian]))
    if program is None:
        raise NotMeasured("PostgreSQL is not installed; run `apt-get install postgresql`")
    return program


@contextmanager
def postgres(parent):
    """Run a server with the default settings, which include fsync and synchronous commits."""
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL does not run as root.
    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="raftq-postgres-", dir=parent) as data:
        if user:
            shutil.chown(data, user)
        quietly = {"user": user, "cwd": data, "stdout": subprocess.DEVNULL}
        create = [postgres_program("initdb"), "-D", data, "-U", "peer", "-A", "trust", "-E", "UTF8"]
        subprocess.run(create, check=True, **quietly)
        options = [
            "listen_addresses=127.0.0.1",
            "unix_socket_directories=",
            "log_min_messages=panic",
        ]
        command = [postgres_program("postgres"), "-D", data, "-p", str(port)]
        with subprocess.Popen([*command, *(f"--{each}" for each in options)], **quietly) as server:
            try:
                probe = [postgres_program("pg_isready"), "-q", "-h", "127.0.0.1", "-p", str(port)]
                while subprocess.run(probe, check=False).returncode:
                    if server.poll() is not None:
                        raise NotMeasured("PostgreSQL did not start")
                yield f"postgresql://peer@127.0.0.1:{port}/peer"
            finally:
                server.send_signal(signal.SIGINT)  # This shutdown does not wait for clients.


def measure_round(directory, scale):
    """Yield the system, the kind of function and the steps per second."""
    with (
        tempfile.TemporaryDirectory(prefix="raftq-nodes-", dir=directory) as data,
        opened_cluster(Path(data), scale) as bench,
    ):
        steps = steps_per_task(bench)
        for sample in concurrent_steps(bench, "steps"):
            if sample.unit == PER_SECOND:
                yield "raftq", sample.what.rpartition(" ")[2], sample.value
    with postgres(directory) as url:
        arguments = (url, CONCURRENT_TASKS, steps, scale.payload_bytes)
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
    except NotMeasured as error:
        sys.exit(str(error))
