"""Lets a node that has stopped wait instead of exiting, where its supervisor would act wrongly.

Exit status 5 covers a full disk, after which the node should start again, and corruption or a
failed disk, after which it should not. systemd can only treat them alike. Docker restarts after
every status, but gives up for good if its own disk is full. The shipped files therefore list in
`RAFTQ_WAIT_AFTER` the failures after which the process stays alive, without serving:

- `full-disk`: it starts again when there is space.
- `storage-error`: after any other cause of status 5, it waits until it is stopped. A start verifies
  every checksum, but would not detect a payload that is missing from intact files, for example.
"""

import errno
import logging
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import FrameType
from typing import Final

from raftq.node.config import WAIT_VARIABLE, ConfigError
from raftq.node.process import RELOADING, STOPPING
from raftq.protocol.errors import StorageError, SyncFailed
from raftq.protocol.limits import JOURNAL_RESERVE_BYTES, MIB
from raftq.storage.divergence_marker import MARKER_NAME

_log = logging.getLogger(__name__)

_FULL_DISK: Final = "full-disk"
_STORAGE_ERROR: Final = "storage-error"
_CHECK_SECONDS: Final = 2.0
_SIGNAL_POLL_SECONDS: Final = 0.2


class FailureWait:
    """The choice in `RAFTQ_WAIT_AFTER`. Raises ConfigError if that is invalid."""

    def __init__(self, environment: Mapping[str, str], data_dir: Path) -> None:
        text = environment.get(WAIT_VARIABLE, "")
        self._failures = set(text.replace(",", " ").split())
        if not self._failures <= {_FULL_DISK, _STORAGE_ERROR}:
            expected = f"{_FULL_DISK}, {_STORAGE_ERROR} or both"
            raise ConfigError(f"{WAIT_VARIABLE} is {text!r}; expected {expected}")
        self._data_dir = data_dir
        self._is_stop_requested = False

    def record_stop_requests(self) -> None:
        """Wrap the node's signal handlers, so that a node that fails while it stops still exits."""
        handlers = {int(number): signal.getsignal(number) for number in STOPPING}

        def record(number: int, frame: FrameType | None) -> None:
            self._record_stop_request(number, frame)
            if callable(handler := handlers[number]):
                handler(number, frame)

        for number in STOPPING:
            signal.signal(number, record)

    def _record_stop_request(self, _number: int, _frame: FrameType | None) -> None:
        self._is_stop_requested = True

    def wait_after(self, error: StorageError) -> None:
        """Wait if that was chosen for this error. Return when the process should exit."""
        if _is_full_disk(error) and _FULL_DISK in self._failures:
            advice = f"free {JOURNAL_RESERVE_BYTES // MIB} MiB; the node then starts by itself"
            _log.critical("node_waits_for_space", extra={"reason": str(error), "advice": advice})
            self._wait_until(lambda: _has_space(self._data_dir))
            self._restart()
        # A marked node cannot serve, and needs restarts to find the resolution of a dispute.
        elif _STORAGE_ERROR in self._failures and not os.path.exists(self._data_dir / MARKER_NAME):
            advice = "this process serves nothing; repair the node, and then restart it"
            _log.critical("node_waits_for_repair", extra={"reason": str(error), "advice": advice})
            self._wait_until(lambda: False)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Poll a condition, but return early after a request to stop."""
        signal.pthread_sigmask(signal.SIG_BLOCK, RELOADING)
        for number in STOPPING:
            signal.signal(number, self._record_stop_request)
        check_at = time.monotonic() + _CHECK_SECONDS
        while not self._is_stop_requested:
            time.sleep(_SIGNAL_POLL_SECONDS)
            if time.monotonic() >= check_at:
                if condition():
                    return
                check_at = time.monotonic() + _CHECK_SECONDS

    def _restart(self) -> None:
        """Replace this process with a new node, unless it was asked to stop."""
        for number in STOPPING:  # A later request must not be lost in the restart.
            signal.signal(number, signal.SIG_DFL)
        if not self._is_stop_requested:
            _log.warning("node_restarting", extra={"reason": "the disk has space again"})
            logging.shutdown()
            os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def _is_full_disk(error: StorageError) -> bool:
    return isinstance(error, SyncFailed) and error.facts["errno"] in (errno.ENOSPC, errno.EDQUOT)


def _has_space(directory: Path) -> bool:
    """Return whether a start could copy the files that it continues from.

    Even an fsync can fail for lack of space, after which only those copies make all data durable;
    see storage/DESIGN.md. The trial write detects a quota or a lack of inodes.
    """
    try:
        if shutil.disk_usage(directory).free < JOURNAL_RESERVE_BYTES:
            return False
        with tempfile.TemporaryFile(dir=directory) as file:
            for _ in range(JOURNAL_RESERVE_BYTES // 2 // MIB):
                file.write(bytes(MIB))
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        return False
    return True
