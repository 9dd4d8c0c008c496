"""Replaces the module globals that cannot be injected, while a simulation runs.

PySyncObj reads the clock and opens snapshot files through its module globals. The journal draws a
salt from the operating system, and workers read its clock to detect freezes. Each call is
redirected to the simulated process that is running. Only one simulation can run at a time.
"""

import logging
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path

import pysyncobj.serializer as serializer_module
import pysyncobj.syncobj as pysyncobj_module

from raftq.app.execution import run as run_module
from raftq.protocol import limits
from raftq.selftest.patching import Patch, patched
from raftq.selftest.simulation.environment.disk import ProcessFiles
from raftq.selftest.simulation.environment.event_loop import World
from raftq.storage import segment as segment_module
from raftq.storage.files import read_file

OTHER_LIMITS = {
    "SNAPSHOT_PART_BYTES": 700,
    "ENTRIES_PER_MESSAGE_MAX": 4,
    "ENTRY_BYTES_TARGET": 4_096,
    "MESSAGE_BYTES_TARGET": 4_096,
    "ENTRIES_IN_FLIGHT_MAX": 12,
    "BYTES_IN_FLIGHT_MAX": 65_536,
    "WORK_PER_TURN": 200,
    "SNAPSHOT_BYTES_PER_TURN": 7_000,
    "SNAPSHOT_AT_STOP_ENTRIES": 100,
    "PEER_BUFFER_BYTES_MAX": 10_000,
    "LOG_CACHE_BYTES": 2_048,
    "PAYLOAD_CACHE_BYTES": 2_048,
    "PAYLOAD_CHUNK_BYTES": 1_024,
    "DIRECTORY_REPLACED_AFTER_MS": 500,
    "RESULT_BYTES_KEPT_MAX": 20_000,
    "JOURNAL_RESERVE_BYTES": 32_768,
}
"""Reduced limits, so that a short simulation reaches rare cases: snapshots with many parts, long
backlogs, many entries in flight, cache misses, and evicted results."""


class _OperatingSystem:
    """Replaces the operating system functions that PySyncObj and the journal use."""

    def __init__(self, world: World, files_of: dict[str, ProcessFiles]) -> None:
        self._world = world
        self._files_of = files_of
        self._salt = world.rng("salt")
        self.path = self
        """Lets this object replace `os` too."""

    def monotonic(self) -> float:
        """Return the clock of the running process. Reading it takes simulated time."""
        process = self._world.current
        assert process is not None, "the clock is read outside a process"
        return process.read_clock()

    def clock_gettime(self, _clock: int) -> float:
        """Return the same clock, because simulated hosts are never suspended."""
        return self.monotonic()

    def random(self) -> float:
        """Replace `random.random`, which only a disabled timer uses."""
        return 0.5

    def urandom(self, size: int) -> bytes:
        return self._salt.randbytes(size)

    def isfile(self, path: str) -> bool:
        return Path(path).name in self._files(path).names(Path(path).parent)

    def open(self, path: str, mode: str) -> BytesIO:
        assert mode == "rb", "PySyncObj must not write files"
        return BytesIO(read_file(self._files(path), Path(path)))

    def _files(self, path: str) -> ProcessFiles:
        return self._files_of[Path(path).parts[1]]


class _Listener(logging.Handler):
    """Writes log records into the trace."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.INFO)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        process = self._world.current
        details = {
            name: value
            for name, value in vars(record).items()
            if name in ("error", "reason", "index", "peer", "token", "code")
        }
        where = process.name if process is not None else "-"
        error = record.exc_info[1] if record.exc_info else None
        text = f"{record.levelname} {record.getMessage()} {details or ''} {error or ''}".rstrip()
        self._world.note(f"{where} log: {text}")
        if record.getMessage() in _BUGS and process is not None and process.on_error is not None:
            process.on_error(f"{record.getMessage()}: {error}")


_BUGS = {
    "native_connection_failed",
    "forwarded_call_failed",
    "call_failed",
    "commands_failed",
    "history_entry_skipped",
}
"""The log events that indicate an unexpected exception in raftq."""


@contextmanager
def replaced(
    world: World, files_of: dict[str, ProcessFiles], other_limits: Mapping[str, int]
) -> Generator[None]:
    """Redirect the module globals to a simulation for the duration of a block.

    Args:
        files_of: The files of each node, whose data directory is `/<node>`.
        other_limits: Limits to override in addition to `OTHER_LIMITS`.
    """
    seams = _OperatingSystem(world, files_of)
    patches: list[Patch] = [
        (pysyncobj_module, "monotonicTime", seams.monotonic),
        (pysyncobj_module, "random", seams),
        (pysyncobj_module, "os", seams),
        (serializer_module, "open", seams.open),
        (segment_module, "os", seams),
        (run_module, "time", seams),
        *((limits, name, value) for name, value in {**OTHER_LIMITS, **other_limits}.items()),
    ]
    with patched(patches), _listening(world):
        yield


@contextmanager
def _listening(world: World) -> Generator[None]:
    """Write raftq's log into the trace, and silence PySyncObj's."""
    logger, pysyncobj_logger = logging.getLogger("raftq"), logging.getLogger("pysyncobj")
    before = logger.propagate, logger.level, pysyncobj_logger.level
    listener = _Listener(world)
    logger.addHandler(listener)
    logger.propagate = False
    logger.setLevel(logging.WARNING)
    pysyncobj_logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.removeHandler(listener)
        logger.propagate = before[0]
        logger.setLevel(before[1])
        pysyncobj_logger.setLevel(before[2])
