"""Measure the CPU time of simple commands: `python -m tests.support.benchmarks.cli_startup`."""

import os
import resource
import statistics
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from raftq.client import Client
from raftq.local_cluster import LocalCluster

COMMANDS = ("queue list", "task show {id}", "enqueue mail hello", "--version")
RUNS = 15


def cpu_seconds(command, addresses):
    """Return the user and system time of one run, which may also write bytecode."""
    environment = {**os.environ, "RAFTQ_ADDRESSES": addresses, "PYTHONDONTWRITEBYTECODE": ""}
    program = [Path(sys.executable).with_name("raftq"), *command.split()]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(program, env=environment, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main():
    with TemporaryDirectory() as directory, LocalCluster(Path(directory), size=1) as cluster:
        with Client(cluster.addresses) as client:
            id = client.enqueue("mail", b"hello").uuid
        for command in COMMANDS:
            runs = [cpu_seconds(command.format(id=id), cluster.addresses) for _ in range(RUNS + 1)]
            print(f"{statistics.median(runs[1:]):.2f} s  raftq {command.format(id='ID')}")


if __name__ == "__main__":
    main()
