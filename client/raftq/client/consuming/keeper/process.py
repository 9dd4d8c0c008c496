"""The lease keeper's process, and the layout of the table that it shares with the worker.

This file runs as a script, with the table as its standard input. It imports raftq only when it
needs the cluster, so that an idle keeper takes little memory.
"""

import importlib
import json
import math
import mmap
import os
import signal
import sys
import time
from contextlib import suppress
from typing import Any, Final

# The table consists of 64-bit words. The settings follow it as JSON.
HEARTBEAT: Final = 0
"""A counter that the worker's event loop increments."""
END: Final = 1
"""The index after the last slot that has been used."""
FIRST_SLOT: Final = 2
"""A slot has two words: the token to extend, and the token to ack. Zero means none."""
TABLE_BYTES: Final = 16 * 2**20
"""This holds a million leases. Only the pages that are used take memory."""

_SHORT_LEASE_SECONDS: Final = 10.0
"""A shorter lease could expire during the import of the client, which is therefore done first."""
_LAST_ACKS_SECONDS: Final = 3.0
_IGNORED_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
"""These are sent to whole process groups, and the worker may drain for a long time afterwards."""
_SUSPENDED: Final = (b"T", b"t")
"""The states of a process that SIGSTOP or a debugger has suspended, and that so does no work."""
_ZOMBIE: Final = b"Z"


def heartbeat_seconds(lease_seconds: float) -> float:
    """Return the heartbeat's interval. The keeper takes over when two heartbeats are missing."""
    return min(max(lease_seconds / 20, 0.025), 0.25)


def tokens_in(table: memoryview, offset: int = 0) -> set[int]:
    """Return the tokens to extend, or with an `offset` of 1 those to ack."""
    return set(table[FIRST_SLOT + offset : table[END] : 2].tolist()) - {0}


def connection_of(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments for a client of the worker's cluster."""
    from raftq.client.transport.urls import FileToken, FollowedUrl

    connection: dict[str, Any] = settings["connection"]
    if token_file := settings.get("token_file"):
        path, hosts = token_file
        address_map, followed = settings.get("file_address_map", ""), settings.get("followed_url")
        followed = FollowedUrl(*followed) if followed else None
        token = FileToken.of(connection["token"], path, hosts, address_map, followed)
        return connection | {"token": token}
    return connection


class _Keeper:
    def __init__(self, table: memoryview, settings: dict[str, Any]) -> None:
        self._table = table
        self._worker: int = settings["worker"]
        self._lease_seconds: float = settings["lease_seconds"]
        self._settings = settings
        # After an upgrade, an older worker starts this script without the next four settings.
        self._supervisor: int | None = settings.get("supervisor")
        self._orphan_seconds: float = settings.get("orphan_seconds", math.inf)
        self._blocked_seconds_max: float = settings.get("blocked_seconds", math.inf)
        self._views_fd: int | None = settings.get("views")
        self._client: Any = None
        self._acked: set[int] = set()
        self._extend_at = 0.0
        self._has_given_up = False

    def run(self) -> None:
        """Stand in for the worker whenever it is blocked, until it exits."""
        interval = heartbeat_seconds(self._lease_seconds)
        beat, now, blocked_seconds = self._table[HEARTBEAT], time.monotonic(), 0.0
        while _is_worker_alive():
            before, now = now, time.monotonic()
            # A longer gap means that this process was frozen too, for example with its container.
            elapsed = min(now - before, self._lease_seconds)
            if self._table[HEARTBEAT] != beat:
                beat, blocked_seconds, self._has_given_up = self._table[HEARTBEAT], 0.0, False
            elif blocked_seconds + elapsed < 2 * interval:
                blocked_seconds += elapsed
            elif _state(self._worker) not in _SUSPENDED:
                blocked_seconds += elapsed
                self._stand_in(now, blocked_seconds)
            time.sleep(interval)
        self._ack(_LAST_ACKS_SECONDS)

    def _stand_in(self, now: float, blocked_seconds: float) -> None:
        """Extend the leases and send the acks of a worker that is blocked and cannot do so.

        After too long a block, the leases are left to expire. A blocked worker whose supervisor has
        died is killed. The acks of finished tasks are sent in every case.
        """
        if blocked_seconds > self._orphan_seconds and self._is_orphaned():
            self._report(blocked_seconds, "its supervisor has died, so it is killed")
            self._ack(_LAST_ACKS_SECONDS)
            self._kill_worker()
        elif blocked_seconds > self._blocked_seconds_max:
            if not self._has_given_up:
                self._has_given_up = True
                self._report(blocked_seconds, "its leases are no longer renewed")
        elif now >= self._extend_at and self._extend():
            self._extend_at = now + self._lease_seconds / 6
        self._ack(self._lease_seconds / 6)

    def _is_orphaned(self) -> bool:
        if self._supervisor is None:
            return False
        try:
            os.kill(self._supervisor, 0)  # Signal 0 only checks that the process exists.
        except OSError as error:
            return isinstance(error, ProcessLookupError)
        return _state(self._supervisor) == _ZOMBIE

    def _kill_worker(self) -> None:
        """Kill the worker, so that its tasks do not continue next to their next attempts.

        If it leads a process group, that includes the subprocesses of its tasks and this process.
        """
        with suppress(OSError):
            kill = os.killpg if os.getpgid(self._worker) == self._worker else os.kill
            kill(self._worker, signal.SIGKILL)

    def _report(self, blocked_seconds: float, consequence: str) -> None:
        problem = f"worker process {self._worker} has been blocked for {blocked_seconds:.0f} s"
        with suppress(OSError):  # The supervisor may have been the reader of stderr.
            os.write(2, f"raftq: {problem}; {consequence}\n".encode())

    def _extend(self) -> bool:
        if not (tokens := tokens_in(self._table)):
            return False
        from raftq.protocol.commands import ExtendItem

        items = [ExtendItem(token, round(1_000 * self._lease_seconds)) for token in tokens]
        return self._send("extend_many", items, self._lease_seconds / 3)

    def _ack(self, timeout: float) -> None:
        """Send the acks that the worker could not send. It sends them again, which is harmless."""
        tokens = tokens_in(self._table, 1)
        if new := tokens - self._acked:
            from raftq.protocol.commands import AckItem

            if self._send("ack_many", [AckItem(token) for token in new], timeout):
                self._acked = tokens

    def _send(self, method: str, items: list[Any], timeout: float) -> bool:
        """Return whether the cluster answered. The worker itself reports errors and lost leases."""
        import asyncio

        from raftq.client import RaftqError
        from raftq.client.groups import shared_views
        from raftq.protocol.limits import SETTLED_AT_ONCE
        from raftq.protocol.placement import token_group

        async def send_to_group(client: Any, group: int) -> bool:
            """Send one Raft group's items in batches, and return whether it answered them all."""
            own = [item for item in items if token_group(item.token) == group]
            with suppress(RaftqError):
                for at in range(0, len(own), SETTLED_AT_ONCE):
                    await getattr(client, method)(own[at : at + SETTLED_AT_ONCE], timeout=timeout)
                return True
            return False

        async def send(client: Any) -> bool:  # A group that is down must not hold up the others.
            groups = {token_group(each.token) for each in items}
            return all(await asyncio.gather(*[send_to_group(client, each) for each in groups]))

        shared_views.attach(self._views_fd)  # This also loads what has changed since.
        return self._has_client() and bool(self._client.run(send))

    def _has_client(self) -> bool:
        """Create a client unless there is one for the worker's current URL."""
        from raftq.client import Client, InvalidRequest

        settings = _current_settings() or self._settings
        if self._client is None or settings != self._settings:
            try:
                client = Client(name="lease-keeper", **connection_of(settings))
            except InvalidRequest:  # The CA file is being replaced, so the next attempt may work.
                return self._client is not None
            if self._client is not None:
                self._client.close()
            self._client, self._settings = client, settings
        return True


def _current_settings() -> dict[str, Any] | None:
    """Return the settings, which the worker rewrites when it follows a change of its URL file."""
    with suppress(OSError, ValueError):  # The worker may be writing them.
        descriptor = sys.stdin.fileno()
        size_bytes = os.fstat(descriptor).st_size - TABLE_BYTES
        settings: dict[str, Any] = json.loads(os.pread(descriptor, size_bytes, TABLE_BYTES))
        return settings
    return None


def _is_worker_alive() -> bool:
    """Return whether the worker still locks the table.

    Unlike a pipe, its lock is not inherited by forks. Unlike its pid, it does not survive `exec`.
    """
    import fcntl  # Windows lacks it, and imports this module for the table's layout.

    try:
        fcntl.lockf(sys.stdin, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return True
    return False


def _state(pid: int) -> bytes:
    """Return the letter with which `ps` shows the state of a process, or nothing if unknown."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state = file.read().rpartition(b")")[2]
    except OSError:
        import subprocess

        state = b""
        with suppress(OSError):
            state = subprocess.run(
                ["ps", "-o", "state=", "-p", str(pid)], capture_output=True
            ).stdout
    return state.strip()[:1]


def _main() -> None:
    for name in _IGNORED_SIGNALS:
        signal.signal(getattr(signal, name), signal.SIG_IGN)
    shared = mmap.mmap(sys.stdin.fileno(), 0, access=mmap.ACCESS_READ)
    settings = json.loads(shared[TABLE_BYTES:])
    sys.path[:] = settings["path"]
    if settings["lease_seconds"] < _SHORT_LEASE_SECONDS:
        importlib.import_module("raftq.client.blocking_client")
    _Keeper(memoryview(shared)[:TABLE_BYTES].cast("Q"), settings).run()


if __name__ == "__main__":
    _main()
