"""Measures one round of a table: starts every contender on new servers, and alternates them."""

import json
import os
import tempfile
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from random import Random

from tests.peers.measuring import Setup
from tests.peers.plan import Contender, Table
from tests.peers.processes import NotMeasured
from tests.peers.slices import Program, Rows, alternate

from raftq.client import RaftqError


def measure_round(
    table: Table, pythons: Mapping[str, str], *, slices: int, seconds: float
) -> tuple[dict[str, Rows], dict[str, str]]:
    """Return the figures of each column that was measured, and the problem of each other one.

    Args:
        pythons: The interpreter of each version of raftq.
    """
    stacks = {contender.column: ExitStack() for contender in table.contenders}
    programs: dict[str, Program] = {}
    problems: dict[str, str] = {}

    def start(contender: Contender) -> None:
        stack, python = stacks[contender.column], pythons[contender.version]
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        try:
            servers = stack.enter_context(contender.start(python, Path(directory)))
        except (NotMeasured, RaftqError, OSError, RuntimeError) as error:
            problems[contender.column] = str(error)
            return
        setup = Setup(directory, table.part, slices, seconds, **servers)
        command = [python, "-m", f"tests.peers.{contender.module or table.module}"]
        environment = os.environ | {"PEER": json.dumps(asdict(setup))}
        programs[contender.column] = stack.enter_context(Program(command, environment))

    random = Random()
    with ExitStack() as all_stacks:
        for stack in stacks.values():
            all_stacks.enter_context(stack)
        # RabbitMQ starts slowly, so the peers start together. A `SecuredCluster` must start alone,
        # because it replaces this process's environment and output while it creates its token.
        with ThreadPoolExecutor() as pool:
            list(pool.map(start, [each for each in table.contenders if each.is_peer]))
        for contender in random.sample(table.contenders, len(table.contenders)):
            if not contender.is_peer:
                start(contender)
        problems |= alternate(programs, random)
    return {column: programs[column].rows for column in stacks if column not in problems}, problems
