"""Run an App without a cluster, for a development server only.

Tasks run one at a time on a background thread, and the clock follows real time. Nothing is written
to disk, so unfinished tasks are lost when the process exits.
"""

import atexit
import logging
import threading
import time
from typing import Final

from raftq.app.testing.memory_access import AppUnderTest, MemoryAccess
from raftq.app.testing.session import Testing
from raftq.protocol.errors import InvalidRequest

_log = logging.getLogger(__name__)
_POLL_SECONDS: Final = 0.02
_EXIT_SECONDS: Final = 1.0
"""How long the exit of the process waits for the running task."""


class WithoutCluster(Testing):
    """Runs an App's tasks in this process until it exits."""

    def __init__(self, app: AppUnderTest) -> None:
        super().__init__(app)
        self._access.has_worker = True
        self._schedules = 0
        self._stopped = threading.Event()

    def start(self) -> None:
        """Switch the App to the in-memory cluster and start the background thread."""
        if isinstance(self._app._access, MemoryAccess) and self._app._access.has_worker:
            raise InvalidRequest("this App runs without a cluster already; call this only once")
        self._activate()
        thread = threading.Thread(target=self._work, name="raftq-without-cluster", daemon=True)
        thread.start()
        atexit.register(self._stop, thread)  # This runs before the clients are closed.
        advice = "tasks run in this process, one after the other, and are lost when it exits"
        _log.warning("without_cluster", extra={"advice": advice})

    def _stop(self, thread: threading.Thread) -> None:
        """Stop the background thread, and give it time to close its event loop."""
        self._stopped.set()
        thread.join(_EXIT_SECONDS)

    def _work(self) -> None:
        seen = time.monotonic()
        while not self._stopped.wait(_POLL_SECONDS):
            passed_ms = int((time.monotonic() - seen) * 1_000)
            seen += passed_ms / 1_000
            try:
                self._run_due_tasks(passed_ms)
            except Exception:
                if not self._stopped.is_set():
                    _log.exception("without_cluster_failed")
        if self._runner is not None:
            self._runner.close()
            self._runner = None

    def _run_due_tasks(self, passed_ms: int) -> None:
        """Advance the clock and run the tasks that are ready."""
        if len(self._app.schedules) != self._schedules:
            self._schedules = len(self._app.schedules)
            self._app.sync_schedules()
        self._cluster.advance(passed_ms)
        while not self._stopped.is_set() and self.run_one() is not None:
            pass
