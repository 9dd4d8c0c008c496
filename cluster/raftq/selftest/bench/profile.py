"""`raftq bench --profile`: attaches py-spy to the nodes, clients and workers of a case."""

import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.cases import Case

_FUNCTIONS_SHOWN: Final = 15
_STOP_SECONDS: Final = 30.0
_RECORD: Final = ("record", "--format=raw", "--nonblocking", "--nolineno", "--full-filenames")
_SAMPLE: Final = re.compile(r"(.*?) (\d+)\n", re.DOTALL)
_FRAME: Final = re.compile(r"(.+?) \((?:.*/(?=raftq/)|.*/site-packages/)?(.+)\)")


@dataclass(frozen=True, slots=True)
class HotFunction:
    """A function's percentage of a role's samples, without (`own`) and with its callees."""

    case: str
    role: str
    function: str
    own: float
    total: float


def find_py_spy() -> str | None:
    """Return the path of py-spy, which may be next to the interpreter or on PATH."""
    return shutil.which("py-spy", path=Path(sys.executable).parent) or shutil.which("py-spy")


def profile_case(
    py_spy: str, case: Case, bench: BenchCluster, stacks_directory: Path
) -> list[HotFunction]:
    """Run a case once, write `CASE-ROLE.folded` for each role, and return the hottest functions."""
    stacks: dict[str, Counter[str]] = {}
    with ExitStack() as recordings:

        def attach(role: str, pid: int) -> None:
            counts = stacks.setdefault(role, Counter())
            file = bench.cluster.directory / f"{pid}.stacks"
            recordings.enter_context(_recording(py_spy, pid, file, counts))

        leader = bench.cluster.wait_leader()
        for node, pid in sorted(bench.running(), key=lambda each: each[0] is not leader):
            attach("leader" if node is leader else "follower", pid)
        bench.on_process_ready = attach
        list(case.measure(bench))
    stacks_directory.mkdir(parents=True, exist_ok=True)
    for role, counts in stacks.items():
        lines = (f"{stack} {count}\n" for stack, count in counts.most_common())
        (stacks_directory / f"{case.name}-{role}.folded").write_text("".join(lines), "utf-8")
    return [each for role, counts in stacks.items() for each in hottest(case.name, role, counts)]


@contextmanager
def _recording(py_spy: str, pid: int, file: Path, stacks: Counter[str]) -> Generator[None]:
    """Sample a process until it exits or the block ends, then add its samples to `stacks`."""
    command = [py_spy, *_RECORD, f"--pid={pid}", f"--output={file}"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            assert process.stdout is not None
            printed = ""
            while "Sampling process" not in printed:
                if not (line := process.stdout.readline()):
                    raise RuntimeError(
                        f"py-spy cannot attach to process {pid}: {printed.strip()}\n"
                        "It needs permission to use ptrace, for example as root."
                    )
                printed += line
            yield
            process.send_signal(signal.SIGINT)
            printed += process.communicate(timeout=_STOP_SECONDS)[0]
        finally:
            process.kill()
    if not file.exists():
        raise RuntimeError(f"py-spy wrote no profile of process {pid}: {printed.strip()}")
    stacks.update(parse_stacks(file.read_text("utf-8", errors="replace")))


def parse_stacks(raw: str) -> Counter[str]:
    """Count the stacks in py-spy's raw output, and write each frame as `file:function`.

    py-spy does not pause the process, because that would change what is measured. It therefore
    sometimes reads a frame that has just been overwritten, and reports arbitrary bytes, including
    line breaks, as its name. Such samples are discarded.
    """
    stacks: Counter[str] = Counter()
    for stack, count in _SAMPLE.findall(raw):
        frames = stack.split(";")
        if all(map(_is_intact, frames)):
            stacks[";".join(_FRAME.sub(r"\2:\1", frame) for frame in frames)] += int(count)
    return stacks


def _is_intact(frame: str) -> bool:
    is_text = frame.isprintable() and "\N{REPLACEMENT CHARACTER}" not in frame
    return is_text and _FRAME.fullmatch(frame) is not None


def hottest(case: str, role: str, stacks: Counter[str]) -> list[HotFunction]:
    """Return the functions with the most samples of their own."""
    own: Counter[str] = Counter()
    total: Counter[str] = Counter()
    for stack, count in stacks.items():
        frames = stack.split(";")
        own[frames[-1]] += count
        for function in set(frames):
            total[function] += count
    samples = max(stacks.total(), 1)
    return [
        HotFunction(case, role, function, 100 * count / samples, 100 * total[function] / samples)
        for function, count in own.most_common(_FUNCTIONS_SHOWN)
    ]
