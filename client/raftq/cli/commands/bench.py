"""`raftq bench`: validates the options and executes the benchmark program."""

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from raftq.common.interpreter import module_command


def bench(
    case: Annotated[
        list[str] | None,
        typer.Option(help="Run only this case. May be repeated. See --list.", metavar="NAME"),
    ] = None,
    framework: Annotated[
        bool,
        typer.Option(
            "--framework",
            help="Run the cases that use an App and worker processes, plus any given by --case.",
        ),
    ] = False,
    names: Annotated[bool, typer.Option("--list", help="List the cases and exit.")] = False,
    nodes: Annotated[int, typer.Option(help="Nodes per cluster: 1, 3 or 5.")] = 3,
    rounds: Annotated[
        int,
        typer.Option(
            min=1,
            help="Number of interleaved rounds, whose medians are printed. Long cases run only "
            "in the first round, unless --case selects them.",
        ),
    ] = 3,
    seconds: Annotated[float, typer.Option(min=0.1, help="Duration of each case.")] = 4.0,
    disturbances: Annotated[
        int, typer.Option(min=1, help="How many leaders to kill, and to freeze, in each round.")
    ] = 7,
    tasks: Annotated[int, typer.Option(min=1, help="Number of tasks in the backlog.")] = 1_000_000,
    payload_bytes: Annotated[int, typer.Option(min=1, help="Size of each payload.")] = 256,
    setting: Annotated[
        list[str] | None,
        typer.Option("--set", help="A node setting. May be repeated.", metavar="NAME=VALUE"),
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--directory", "--folder", help="Where to put the nodes' data. Must be on a real disk."
        ),
    ] = None,
    source: Annotated[
        Path | None,
        typer.Option("--from", help="Load the --json output of a run instead of measuring."),
    ] = None,
    compare: Annotated[
        Path | None, typer.Option(help="Compare with the --json output of an earlier run.")
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(
            help="Also measure the charts (all, or those given by --case) and draw them into this "
            "file (.png, .svg, .pdf). Needs `pip install matplotlib`."
        ),
    ] = None,
    profile: Annotated[
        Path | None,
        typer.Option(
            help="Run each case once under py-spy, print the hottest functions of the leader, "
            "followers, clients and workers, and write stacks for flame graphs into this "
            "directory. Needs `pip install py-spy` and permission to use ptrace."
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Benchmark local clusters with fsync: throughput, latency, failover, memory, disk and CPU.

    Each case gets its own cluster. Linux only.
    """
    values = {
        "--nodes": nodes,
        "--rounds": rounds,
        "--seconds": seconds,
        "--disturbances": disturbances,
        "--tasks": tasks,
        "--payload-bytes": payload_bytes,
        "--directory": directory,
        "--from": source,
        "--compare": compare,
        "--plot": plot,
        "--profile": profile,
    }
    switches = {"--framework": framework, "--list": names, "--json": as_json}
    command = module_command("raftq.selftest.bench")
    command += [f"{flag}={value}" for flag, value in values.items() if value is not None]
    command += [f"--case={name}" for name in case or []]
    command += [f"--set={pair}" for pair in setting or []]
    command += [flag for flag, is_on in switches.items() if is_on]
    os.execv(sys.executable, command)  # Signals then reach the program, which stops its nodes.
