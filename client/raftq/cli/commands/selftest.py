"""`raftq sim` and `raftq chaos`, which replace this process with raftq's own test programs."""

import os
import sys
from typing import Annotated

import typer

from raftq.cli.options import AsJson
from raftq.common.interpreter import module_command


def sim(
    seeds: Annotated[
        int, typer.Option(help="The number of runs, spread over all scenarios.")
    ] = 200,
    first: Annotated[int, typer.Option(help="The first seed.")] = 0,
    seed: Annotated[int | None, typer.Option(help="Replay one seed and print its trace.")] = None,
    scenario: Annotated[
        str | None, typer.Option(help="Run only this scenario; see --list.")
    ] = None,
    nodes: Annotated[int | None, typer.Option(help="Only clusters of this size: 3 or 5.")] = None,
    mutate: Annotated[
        str | None,
        typer.Option(help="Disable a safeguard and run until a check fails. `all` tries each one."),
    ] = None,
    budget: Annotated[int, typer.Option(help="The maximum number of runs per mutation.")] = 200,
    jobs: Annotated[int, typer.Option(help="The number of processes.")] = 1,
    as_json: AsJson = False,
    names: Annotated[bool, typer.Option("--list", help="Print scenarios and mutations.")] = False,
) -> None:
    """Simulate clusters in virtual time with seeded faults, and check raftq's guarantees.

    Exits with status 1 if a guarantee is violated or a mutation survives. Ctrl-C prints the results
    so far.
    """
    wanted = {
        "--seeds": seeds,
        "--first": first,
        "--seed": seed,
        "--scenario": scenario,
        "--nodes": nodes,
        "--mutate": mutate,
        "--budget": budget,
        "--jobs": jobs,
    }
    command = module_command("raftq.selftest.simulation")
    for name, value in wanted.items():
        command += [] if value is None else [name, str(value)]
    command += ["--json"] if as_json else []
    command += ["--list"] if names else []
    os.execv(sys.executable, command)  # Ctrl-C then reaches the simulator directly.


def chaos(
    fault: Annotated[
        list[str] | None, typer.Option(help="Inject only this fault; see --list. Repeatable.")
    ] = None,
    workers: Annotated[
        bool, typer.Option("--workers", help="Inject faults into workers instead of nodes.")
    ] = False,
    groups: Annotated[
        bool, typer.Option("--groups", help="Inject faults into three Raft groups instead of one.")
    ] = False,
    minutes: Annotated[
        float, typer.Option(help="The duration of a --workers or --groups run.")
    ] = 5.0,
    rounds: Annotated[int, typer.Option(help="The number of rounds per fault.")] = 1,
    seconds: Annotated[
        float | None, typer.Option(help="Start no new round after this time.")
    ] = None,
    short: Annotated[bool, typer.Option("--short", help="Inject only a few faults.")] = False,
    seed: Annotated[str | None, typer.Option(help="Random seed.")] = None,
    loopback: Annotated[
        bool, typer.Option("--loopback", help="Use no network namespaces or disks, even as root.")
    ] = False,
    keep: Annotated[
        str | None, typer.Option(help="The directory for logs and data. Defaults to a new one.")
    ] = None,
    as_json: AsJson = False,
    names: Annotated[bool, typer.Option("--list", help="Print the faults.")] = False,
) -> None:
    """Inject faults into a cluster of real processes under load, and check raftq's guarantees.

    Network and disk faults need root. Without it, they are skipped and listed. Exits with status 1
    if a guarantee is violated, and 3 if no fault could be injected.
    """
    wanted = {
        "--minutes": minutes,
        "--rounds": rounds,
        "--seconds": seconds,
        "--seed": seed,
        "--keep": keep,
    }
    command = module_command("raftq.selftest.chaos")
    for name, value in wanted.items():
        command += [] if value is None else [name, str(value)]
    for fault_name in fault or []:
        command += ["--fault", fault_name]
    switches = {
        "--workers": workers,
        "--groups": groups,
        "--short": short,
        "--loopback": loopback,
        "--json": as_json,
        "--list": names,
    }
    command += [name for name, is_on in switches.items() if is_on]
    os.execv(sys.executable, command)  # Signals then reach the program that cleans up.
