"""Runs measuring programs in short alternating slices.

The speed of a shared machine drifts by a third within a minute, but little within a second. All
programs of a table therefore run at the same time, each with its own servers, and only the one
whose turn it is generates load. A program prints `WAITING` and reads a line before each slice, and
finally prints its figures as JSON. The releases import this too, so it must not import raftq.
"""

import asyncio
import json
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Self

from tests.peers.processes import NotMeasured

WAITING = b"waiting\n"
_SLICE_SECONDS_MAX = 180
_EXIT_SECONDS = 20

type Rows = dict[str, float]


def wait_for_turn() -> None:
    """End this program's slice or its setup, and return when its next slice begins."""
    sys.stdout.buffer.write(WAITING)
    sys.stdout.flush()
    if not sys.stdin.readline():
        sys.exit("the benchmark has ended")


def slices(count: int) -> Iterator[int]:
    """Yield at the beginning of each of this program's next slices."""
    for number in range(count):
        wait_for_turn()
        yield number


async def aslices(count: int) -> AsyncIterator[int]:
    """Like `slices`, but the event loop continues to serve its connections between them."""
    for number in range(count):
        await asyncio.to_thread(wait_for_turn)
        yield number


def report(rows: Rows) -> None:
    print(json.dumps(rows), flush=True)


class Program:
    """A measuring program that runs from the start to the end of a `with` block.

    Attributes:
        rows: Its figures, or None until it has finished.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.rows: Rows | None = None
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._errors,
            bufsize=0,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        with self._errors, self._process:
            if self.rows is None:
                self._process.send_signal(signal.SIGINT)  # This lets it stop its own workers.
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_EXIT_SECONDS)
            self._process.kill()

    def run_slice(self) -> None:
        with suppress(BrokenPipeError):  # `wait` then reports why the program has exited.
            self._process.stdin.write(b"\n")
        self.wait()

    def wait(self) -> None:
        """Wait until the program has finished, or needs its next turn."""
        output = select.poll()
        output.register(self._process.stdout, select.POLLIN)
        if not output.poll(1_000 * _SLICE_SECONDS_MAX):
            raise NotMeasured(f"a slice did not finish within {_SLICE_SECONDS_MAX} s")
        line = self._process.stdout.readline()
        if not line:
            status = self._process.wait()
            self._errors.seek(0)
            errors = self._errors.read().decode(errors="replace").strip()
            raise NotMeasured(errors[-500:] or f"it exited with status {status}")
        if line != WAITING:
            self.rows = json.loads(line)


def alternate(programs: Mapping[str, Program], random: Random) -> dict[str, str]:
    """Give each program one slice after the other until all have finished.

    The order is shuffled for each pass, so that background work that one program leaves behind
    does not always slow down the same successor. Returns the reason for each one that failed.
    """
    problems: dict[str, str] = {}
    running, advance = list(programs), Program.wait  # In the first pass, they finish their setup.
    while running:
        for name in random.sample(running, len(running)):
            try:
                advance(programs[name])
            except NotMeasured as error:
                problems[name] = str(error)
            if name in problems or programs[name].rows is not None:
                running.remove(name)
        advance = Program.run_slice
    return problems
