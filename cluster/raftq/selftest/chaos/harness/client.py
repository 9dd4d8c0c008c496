"""A process that runs the simulator's client programs on a real network.

A line on stdin stops the programs gracefully, and end of file exits immediately.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from random import Random

import msgspec

from raftq.selftest.chaos.harness.written_history import WrittenHistory
from raftq.selftest.recording_client import RecordingClient
from raftq.selftest.workload import (
    ClientContext,
    KnownTasks,
    Load,
    drainer,
    producer,
    reader,
    runner,
    worker,
)

Program = Callable[[ClientContext], Awaitable[None]]

TOKEN_VARIABLE = "RAFTQ_TOKEN"
"""The API token is passed in the environment because arguments are visible to all users."""

PROGRAMS = ("producer", "worker", "runner", "reader", "drainer")


def main(arguments: Sequence[str] | None = None) -> None:
    options = _parser().parse_args(arguments)
    asyncio.run(_run(options))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="Clients of a chaos run.")
    parser.add_argument("--name", required=True)
    parser.add_argument("--addresses", required=True)
    parser.add_argument("--history", type=Path, required=True)
    parser.add_argument("--seed", required=True)
    parser.add_argument("--load", required=True, help="a Load as JSON")
    parser.add_argument("--programs", required=True, help="names separated by commas")
    parser.add_argument("--tls-ca", help="the CA of the nodes' certificates; speaks TLS")
    return parser


async def _run(options: argparse.Namespace) -> None:
    load = msgspec.json.decode(options.load, type=Load)
    history = WrittenHistory(options.history)
    known = KnownTasks()
    is_stopping = False

    def on_stdin() -> None:
        nonlocal is_stopping
        if not sys.stdin.buffer.readline():
            sys.exit(1)  # The parent process has exited.
        is_stopping = True

    asyncio.get_running_loop().add_reader(sys.stdin, on_stdin)
    async with asyncio.TaskGroup() as running:
        for number, kind in enumerate(options.programs.split(","), 1):
            name = f"{options.name}.{kind}{number}"
            rng = Random(f"{options.seed}/{name}")
            client = RecordingClient(
                history,
                options.addresses,
                timeout=load.call_timeout,
                name=name,
                token=os.environ.get(TOKEN_VARIABLE),
                tls_ca=options.tls_ca,
                random=rng,
            )
            context = ClientContext(client, rng, name, lambda: is_stopping)
            running.create_task(_program(context, _program_of(kind, load, known)))


async def _program(context: ClientContext, program: Program) -> None:
    async with context.client:
        await program(context)


def _program_of(kind: str, load: Load, known: KnownTasks) -> Program:
    match kind:
        case "producer":
            return producer(load, known)
        case "worker":
            return worker(load)
        case "runner":
            return runner(load)
        case "reader":
            return reader(load, known)
        case "drainer":
            return drainer(load)
        case _:
            raise ValueError(f"{kind!r} is not a program; expected one of {', '.join(PROGRAMS)}")


if __name__ == "__main__":
    main()
