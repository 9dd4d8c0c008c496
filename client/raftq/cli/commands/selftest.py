"""`raftq sim`, `raftq chaos` and `raftq bench`, which execute raftq's own test programs.

Each program receives the parameters of its function here as one JSON object.
"""

import json
import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from raftq.cli.inputs.options import AsJson, option
from raftq.common.interpreter import module_command


def sim(
    context: typer.Context,
    seeds: Annotated[
        int, typer.Option(description="The number of runs, spread over all scenarios.")
    ] = 200,
    first: Annotated[int, typer.Option(description="The first seed.")] = 0,
    seed: Annotated[
        int | None, typer.Option(description="Replay one seed and print its trace.")
    ] = None,
    scenario: Annotated[
        str | None, typer.Option(description="Run only this scenario; see --list.")
    ] = None,
    nodes: Annotated[
        int | None, typer.Option(description="Only clusters of this size: 3 or 5.")
    ] = None,
    mutate: Annotated[
        str | None,
        typer.Option(
            description="Disable a safeguard and run until a check fails. `all` tries each one."
        ),
    ] = None,
    budget: Annotated[
        int, typer.Option(description="The maximum number of runs per mutation.")
    ] = 200,
    jobs: Annotated[int, typer.Option(description="The number of processes.")] = 1,
    as_json: AsJson = False,
    names: Annotated[
        bool, typer.Option("--list", description="Print scenarios and mutations.")
    ] = False,
) -> None:
    """Simulate clusters in virtual time with seeded faults, and check raftq's guarantees.

    Exits with status 1 if a guarantee is violated or a mutation survives. A run that does not
    reach its fault is reported as missed, and neither passes nor fails. Ctrl-C prints the results
    so far.
    """
    _execute("raftq.selftest.simulation", context)


def chaos(
    context: typer.Context,
    fault: Annotated[
        list[str] | None,
        typer.Option(description="Inject only this fault; see --list. Repeatable."),
    ] = None,
    workers: Annotated[
        bool, typer.Option("--workers", description="Inject faults into workers instead of nodes.")
    ] = False,
    groups: Annotated[
        bool,
        typer.Option(
            "--groups", description="Inject faults into three Raft groups instead of one."
        ),
    ] = False,
    minutes: Annotated[
        float, typer.Option(description="The duration of a --workers or --groups run.")
    ] = 5.0,
    rounds: Annotated[int, typer.Option(description="The number of rounds per fault.")] = 1,
    seconds: Annotated[
        float | None, typer.Option(description="Start no new round after this time.")
    ] = None,
    short: Annotated[
        bool, typer.Option("--short", description="Inject only a few faults.")
    ] = False,
    seed: Annotated[str | None, typer.Option(description="Random seed.")] = None,
    loopback: Annotated[
        bool,
        typer.Option("--loopback", description="Use no network namespaces or disks, even as root."),
    ] = False,
    keep: Annotated[
        str | None,
        typer.Option(description="The directory for logs and data. Defaults to a new one."),
    ] = None,
    as_json: AsJson = False,
    names: Annotated[bool, typer.Option("--list", description="Print the faults.")] = False,
) -> None:
    """Inject faults into a cluster of real processes under load, and check raftq's guarantees.

    Network and disk faults need root. Without it, they are skipped and listed. Exits with status 1
    if a guarantee is violated, and 3 if no fault could be injected.
    """
    _execute("raftq.selftest.chaos", context)


def bench(
    context: typer.Context,
    case: Annotated[
        list[str] | None, option("NAME", "Run only this case. May be repeated. See --list.")
    ] = None,
    framework: Annotated[
        bool,
        typer.Option(
            "--framework",
            description="Run the cases that use an App and worker processes, plus any given by "
            "--case.",
        ),
    ] = False,
    names: Annotated[bool, typer.Option("--list", description="List the cases and exit.")] = False,
    nodes: Annotated[int, typer.Option(description="Nodes per cluster: 1, 3 or 5.")] = 3,
    rounds: Annotated[
        int,
        typer.Option(
            ge=1,
            description="Number of interleaved rounds, whose medians are printed. Long cases run "
            "only in the first round, unless --case selects them.",
        ),
    ] = 3,
    seconds: Annotated[float, typer.Option(ge=0.1, description="Duration of each case.")] = 4.0,
    disturbances: Annotated[
        int,
        typer.Option(ge=1, description="How many leaders to kill, and to freeze, in each round."),
    ] = 7,
    tasks: Annotated[
        int, typer.Option(ge=1, description="Number of tasks in the backlog.")
    ] = 1_000_000,
    payload_bytes: Annotated[int, typer.Option(ge=1, description="Size of each payload.")] = 256,
    setting: Annotated[
        list[str] | None, option("NAME=VALUE", "A node setting. May be repeated.", "--set")
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--directory",
            "--folder",
            description="Where to put the nodes' data. Must be on a real disk.",
        ),
    ] = None,
    source: Annotated[
        Path | None,
        typer.Option("--from", description="Load the --json output of a run instead of measuring."),
    ] = None,
    compare: Annotated[
        Path | None, typer.Option(description="Compare with the --json output of an earlier run.")
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(
            description="Also measure the charts (all, or those given by --case) and draw them "
            "into this file (.png, .svg, .pdf). Needs `pip install matplotlib`."
        ),
    ] = None,
    profile: Annotated[
        Path | None,
        typer.Option(
            description="Run each case once under py-spy, print the hottest functions of the "
            "leader, followers, clients and workers, and write stacks for flame graphs into this "
            "directory. Needs `pip install py-spy` and permission to use ptrace."
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Benchmark local clusters with fsync: throughput, latency, failover, memory, disk and CPU.

    Each case gets its own cluster. Linux only.
    """
    _execute("raftq.selftest.bench", context)


def _execute(module: str, context: typer.Context) -> None:
    """Replace this process, so that signals reach the program that must clean up."""
    os.execv(sys.executable, [*module_command(module), json.dumps(context.params, default=str)])
