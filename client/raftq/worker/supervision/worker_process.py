"""The supervisor's handle on a worker process."""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from typing import BinaryIO, Final

import msgspec

from raftq.client.consuming.keeper.handle import LeftLeases, left_leases, table_file
from raftq.client.groups import shared_views
from raftq.common import started_programs
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import link
from raftq.worker.supervision.releases import Release

_log = logging.getLogger(__name__)
_READ_BYTES: Final = 4_096
_KILL_ROUNDS_MAX: Final = 10
"""A process may have started another one just before it was killed."""
_KILL_ROUND_SECONDS: Final = 0.01


class WorkerProcess:
    """One of the supervisor's numbered processes. The same object is reused for restarts.

    `on_loaded` is called when the process has imported the App, and `on_retired` when it has
    reached a limit and stopped leasing. `on_gave_up` and `on_idle` are called for the messages
    `link.GAVE_UP` and `link.IDLE`. `on_crashed` gets the leases that it left, and how it ended.
    """

    def __init__(
        self,
        number: int,
        settings: WorkerSettings,
        *,
        on_loaded: Callable[[], None],
        on_retired: Callable[[WorkerProcess], None] = lambda _: None,
        on_gave_up: Callable[[], None] = lambda: None,
        on_idle: Callable[[], None] = lambda: None,
        on_crashed: Callable[[LeftLeases, str], None] = lambda _left, _reason: None,
    ) -> None:
        self.number = number
        self._settings = settings
        self._on_loaded = on_loaded
        self._on_retired = on_retired
        self._on_gave_up = on_gave_up
        self._on_idle = on_idle
        self._on_crashed = on_crashed
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._leases: BinaryIO | None = None
        self._kill_reason: str | None = None
        """Why the supervisor has killed the process, if it has."""
        self.started_at = 0.0
        self.heartbeat_at: float | None = None
        """When the process last sent a message, or None if it has not yet."""
        self.is_ready = False
        self.has_given_up = False
        self.was_asked_to_stop = False
        self.follows_retirement = False
        """Whether it was started in place of a retired process, and has not been ready yet."""
        self.is_registered = False
        """Whether it, or a retired process that it follows, has stored the App's declarations."""
        self.has_pending_limits = False
        """Whether those of its limits wait for an upgrade of the cluster."""

    @property
    def is_running(self) -> bool:
        """Whether there is a process whose exit has not been seen yet."""
        return self._process is not None

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    def start(self, release: Release) -> None:
        """Start the process. Raises OSError if the system cannot."""
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        settings = msgspec.json.encode(self._settings).decode()
        arguments = [settings, str(theirs.fileno()), str(self.number)]
        self.is_registered &= self.follows_retirement
        if self.is_registered:
            arguments.append(link.IS_REGISTERED)
        self.has_pending_limits &= self.is_registered
        if self.has_pending_limits:
            arguments.append(link.HAS_PENDING_LIMITS)
        descriptors = [theirs.fileno()]
        if (views_fd := shared_views.descriptor()) is not None:
            arguments.append(f"{link.VIEWS}{views_fd}")
            descriptors.append(views_fd)
        if (leases := table_file()) is not None:
            arguments.append(f"{link.LEASES}{leases.fileno()}")
            descriptors.append(leases.fileno())
        # In a session of its own, the process does not receive Ctrl-C, so the supervisor can drain
        # it. The subprocesses of tasks can also be killed together with it.
        try:
            self._process = subprocess.Popen(
                [*release.command, *arguments],
                cwd=release.directory,
                env=release.environment,
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                start_new_session=True,
            )
        except OSError:
            ours.close()
            if leases is not None:
                leases.close()
            raise
        finally:
            theirs.close()
        self._socket, self._leases = ours, leases
        self.has_given_up, self._kill_reason = False, None
        self.started_at = time.monotonic()
        self.heartbeat_at, self.is_ready, self.was_asked_to_stop = None, False, False
        asyncio.get_running_loop().add_reader(ours, self._on_readable)

    def request_stop(self, command: bytes) -> None:
        """Send `link.DRAIN` or `link.STOP`."""
        self.was_asked_to_stop = True
        self._send(command)

    def allow_retirement(self) -> None:
        """Let the process retire when it reaches a limit, if it has any."""
        if self._settings.process_tasks_max or self._settings.process_memory_max_bytes:
            self._send(link.MAY_RETIRE)

    def _send(self, command: bytes) -> None:
        if self._socket is not None:
            with suppress(OSError):
                self._socket.send(command)

    def kill(self, reason: str = "it did not stop in time") -> None:
        """Kill the process and its process group. Its tasks will show `reason`."""
        if self._process is not None:
            self._kill_reason = reason
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def poll(self) -> int | None:
        """Return the exit status if the process has just exited, or the negated signal number."""
        if self._process is None or (code := self._process.poll()) is None:
            return None
        self._kill_leftovers(self._process.pid)
        self._report_leases(self._process.pid, code)
        self._process = None
        self._close()
        return code

    def _report_leases(self, pid: int, code: int) -> None:
        file, self._leases = self._leases, None
        if file is None:
            return
        left = None
        with file, suppress(OSError, ValueError, KeyError):  # The leases then expire.
            left = left_leases(file)
        if left is not None:
            how = started_programs.exit_text(code)
            if self._kill_reason is not None and code == -signal.SIGKILL:
                how = f"was ended by its supervisor with SIGKILL, because {self._kill_reason}"
            self._on_crashed(left, f"worker process {pid} on {socket.gethostname()} {how}")

    def _on_readable(self) -> None:
        assert self._socket is not None
        try:
            received = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            received = b""
        if not received:
            self._close()
            return
        self.heartbeat_at = time.monotonic()
        if link.READY in received:
            self.is_ready, self.is_registered, self.follows_retirement = True, True, False
        if link.LIMITS_PENDING in received:
            self.has_pending_limits = True
        if link.LIMITS_DECLARED in received:
            self.has_pending_limits = False
        if link.GAVE_UP in received:
            self.has_given_up = True
            self._on_gave_up()
        if link.IDLE in received:
            self._on_idle()
        if link.LOADED in received:
            self._on_loaded()
        if link.RETIRED in received:
            self._on_retired(self)

    def _close(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def _kill_leftovers(self, group: int) -> None:
        """Kill the child processes and task subprocesses that the process left behind."""
        was_there = started_programs.send_group(group, signal.SIGKILL)
        # Child processes have their own groups, so search the whole session.
        for _ in range(_KILL_ROUNDS_MAX):
            left = started_programs.find_all(lambda program: program.session == group)
            if not left:
                break
            started_programs.send(left, signal.SIGKILL)
            was_there = True
            time.sleep(_KILL_ROUND_SECONDS)
        if was_there:
            _log.warning("left_behind", extra={"number": self.number, "group": group})
