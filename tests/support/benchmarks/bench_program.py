"""Runs `raftq bench` in the test's process, where monkeypatching can reach it."""

import sys
from unittest.mock import patch

from tests.support.real_nodes.clusters import Ended, raftq_inside

from raftq.selftest.bench.__main__ import main


def bench_inside(*arguments: str) -> Ended:
    """Run `raftq bench`, calling the benchmark program instead of executing it."""

    def execv(_path: str, command: list[str]) -> None:
        assert command[1:3] == ["-m", "raftq.selftest.bench"]
        sys.exit(main(command[3:]))

    with patch("os.execv", execv):
        return raftq_inside("bench", *arguments)
