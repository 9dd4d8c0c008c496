"""An App without a cluster: for a debug server on a desk, and nothing else.

Tasks run in this process, one after the other, on a thread beside the server's. Time passes as it
does outside. Nothing is on any disk: what is not done when the process ends is gone.
"""

import atexit
import logging
import threading
import time
from typing import Final

from raftq.protocol.errors import InvalidRequest
from raftq.worker.apps.app import App
from raftq.worker.testing.memory_access import MemoryAccess
from raftq.worker.testing.session import Testing

_log = logging.getLogger(__name__)
_TURN_SECONDS: Final = 0.02


class LiveAccess(MemoryAccess):
    """The clients of an App whose tasks go on by themselves, in memory."""

    @property
    def is_live(self) -> bool:
        """Whether it makes sense to wait for tasks: it does."""
        return True


class WithoutCluster(Testing):
    """Runs an App's tasks here, until the process ends.

    Args:
        app: Whose tasks.
    """

    def __init__(self, app: App) -> None:
        super().__init__(app)
        self._access = LiveAccess(self._cluster)
        self._schedules = 0
        self._is_over = threading.Event()

    def start(self) -> None:
        """Begin; the App's cluster is not asked for anything from now on.

        Raises:
            InvalidRequest: The App is in such a mode already.
        """
        if isinstance(self.app.access, LiveAccess):
            raise InvalidRequest("this App runs without a cluster already; say it once")
        self._begin()
        atexit.register(self._is_over.set)  # Called before the clients are closed.
        threading.Thread(target=self._work, name="raftq-without-cluster", daemon=True).start()
        advice = "tasks run in this process, one after the other, and are lost when it ends"
        _log.warning("without_cluster", extra={"advice": advice})

    def _work(self) -> None:
        seen = time.monotonic()
        while not self._is_over.wait(_TURN_SECONDS):
            passed_ms = int((time.monotonic() - seen) * 1_000)
            seen += passed_ms / 1_000
            try:
                self._turn(passed_ms)
            except Exception:
                if not self._is_over.is_set():
                    _log.exception("without_cluster_failed")

    def _turn(self, passed_ms: int) -> None:
        """Let time pass, and run what is due."""
        if len(self.app.schedules) != self._schedules:
            self._schedules = len(self.app.schedules)
            self.app.sync_schedules()
        self._cluster.advance(passed_ms)
        while self.run_one() is not None:
            pass
