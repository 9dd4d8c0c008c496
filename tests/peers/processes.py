"""Starts and stops programs. The releases import this too, so it must not import raftq."""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path


class NotMeasured(Exception):
    """A server or a measuring program is not installed or has failed."""


def find_program(name: str) -> str:
    """Return a program's path. This environment comes first, because it has the newest NATS."""
    directories = [Path(sys.executable).parent, "/usr/lib/rabbitmq/bin", os.environ["PATH"]]
    program = shutil.which(name, path=":".join([*map(str, directories), "/usr/sbin"]))
    if program is None:
        raise NotMeasured(f"{name} is not installed")
    return program


@contextmanager
def process(
    directory: Path, name: str, *arguments: object, grace_seconds: float = 5, **environment: object
) -> Generator[subprocess.Popen[bytes]]:
    """Run a program during the block. Its output goes to the file `log` in the directory."""
    program = find_program(name)
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "log").open("ab") as log:
        started = subprocess.Popen(
            [program, *map(str, arguments)],
            env=os.environ | {key: str(value) for key, value in environment.items()},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield started
    finally:
        started.terminate()
        with suppress(subprocess.TimeoutExpired):
            started.wait(grace_seconds)
        with suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        started.wait()


def family_of(pid: int) -> list[int]:
    """Return a process and all its descendants."""
    family = [pid]
    with suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                for child in (thread / "children").read_text().split():
                    family += family_of(int(child))
    return family


def signal_family(pid: int, number: signal.Signals) -> None:
    for member in family_of(pid):
        with suppress(ProcessLookupError):
            os.kill(member, number)


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its reaped children.

    The process's own time comes from its CPU clock, because /proc counts in steps of 10 ms.
    """
    clock_id = ~pid << 3 | 2  # This is what Linux's `clock_getcpuclockid` returns.
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    reaped_ticks = int(fields[13]) + int(fields[14])
    return time.clock_gettime(clock_id) + reaped_ticks / os.sysconf("SC_CLK_TCK")


def output_of(*command: object, timeout_seconds: float = 120, **environment: str) -> str:
    """Run a program to its end, and return its standard output."""
    with subprocess.Popen(
        list(map(str, command)),
        env=os.environ | environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as started:
        try:
            output, errors = started.communicate(timeout=timeout_seconds)
        except subprocess.TimeoutExpired:
            started.send_signal(signal.SIGINT)  # This lets it stop its own nodes and workers.
            with suppress(subprocess.TimeoutExpired):
                started.communicate(timeout=20)
            started.kill()
            raise NotMeasured(f"it did not finish within {timeout_seconds:.0f} s") from None
    if started.returncode:
        raise NotMeasured(errors.strip()[-500:] or f"it exited with status {started.returncode}")
    return output
