"""Announces workers and consumers, and restores their bindings.

An announcement lists the worker in the cluster and keeps its queues from expiring while it is busy.
"""

import asyncio
import logging
import os
import secrets
import socket
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from functools import cache
from typing import Final

from msgspec.structs import replace

from raftq.client.async_client import AsyncClient, now_ms
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol import limits
from raftq.protocol.errors import RaftqError
from raftq.protocol.options import WorkerDescription
from raftq.protocol.topics import Binding

_log = logging.getLogger(__name__)

NO_APP: Final = WorkerDescription()
_DESCRIPTION_LENGTH_MAX: Final = 256
"""The limit for each string and list in a worker's description."""
_ANNOUNCE_SECONDS: Final = limits.WORKER_ANNOUNCE_MS / 1_000
_LEAVE_SECONDS: Final = 0.25
"""How long a shutdown waits for the cluster. After that the entry expires by itself."""
_CHECK_SECONDS_MIN: Final = 3.0
_CHECK_SECONDS_MAX: Final = 60.0
_CHECK_SECONDS_PER_BINDING: Final = 0.02
"""A check reads all bindings of the cluster, so it runs less often where there are many."""


def worker_name() -> str:
    """Return a unique worker name."""
    # Process ids repeat: in containers every worker may be process 1 of the same host name.
    return f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(4)}"


def described(about: WorkerDescription, queues: Sequence[str], slots: int) -> WorkerDescription:
    """Return `about`, completed with the details of this process."""
    return WorkerDescription(
        host=about.host or socket.gethostname(),
        process=os.getpid(),
        app=about.app[:_DESCRIPTION_LENGTH_MAX],
        app_version=about.app_version[:_DESCRIPTION_LENGTH_MAX],
        raftq_version=raftq_version(),
        queues=list(queues[:_DESCRIPTION_LENGTH_MAX]),
        slots=slots,
        started_at_ms=now_ms(),
    )


@cache
def raftq_version() -> str:
    from importlib import metadata  # The import is slow, and producers also load this module.

    try:
        return metadata.version("raftq")
    except metadata.PackageNotFoundError:
        return ""


async def _announce(
    client: AsyncClient, worker: str, about: WorkerDescription, is_leaving: bool = False
) -> None:
    timeout = _LEAVE_SECONDS if is_leaving else _ANNOUNCE_SECONDS
    try:
        await client.announce_worker(worker, about, is_leaving=is_leaving, timeout=timeout)
    # Older nodes do not know the call, and lease calls report any other problem.
    except RaftqError as error:
        _log.debug("worker_not_announced", extra={"error": str(error)})


@asynccontextmanager
async def announced(
    client: AsyncClient, worker: str, about: WorkerDescription | None
) -> AsyncGenerator[None]:
    """Announce a worker for the duration of the block, unless `about` is None."""
    if about is None:
        yield
        return

    async def repeat() -> None:
        while True:
            await _announce(client, worker, about)
            await asyncio.sleep(_ANNOUNCE_SECONDS)

    repeating = asyncio.create_task(repeat())
    try:
        yield
    finally:
        await cancel_and_wait(repeating)
        await _announce(client, worker, about, is_leaving=True)


async def announce_consumer(
    client: AsyncClient, worker: str, queues: Callable[[], Sequence[str]], app: str = ""
) -> None:
    """Announce a consumer until cancelled, so that its queues count as used while it is busy.

    The first announcement comes after one interval, so short-lived consumers are never listed.
    """
    started_at_ms = now_ms()
    about: WorkerDescription | None = None
    try:
        while True:
            await asyncio.sleep(_ANNOUNCE_SECONDS)
            if names := queues():
                about = described(WorkerDescription(app=app), names, NO_APP.slots)
                about = replace(about, started_at_ms=started_at_ms)
                await _announce(client, worker, about)
    except asyncio.CancelledError:
        if about is not None:
            await _announce(client, worker, about, is_leaving=True)
        raise


async def restore_bindings(client: AsyncClient, wanted: Callable[[], Collection[Binding]]) -> None:
    """Recreate missing bindings until cancelled.

    A binding goes missing when a backup is restored, or when its queue is deleted or expires while
    the consumer is cut off. A binding that exists with other options is left alone, because old
    and new workers would otherwise overwrite each other throughout a deployment.

    Args:
        client: The client of the cluster.
        wanted: Returns the bindings that the consumer needs at this moment.
    """
    pause_seconds = _CHECK_SECONDS_MIN
    while True:
        await asyncio.sleep(pause_seconds)
        if not wanted():
            continue
        try:
            present = {each.key for each in await client.bindings()}
            pause_seconds = _CHECK_SECONDS_MIN + _CHECK_SECONDS_PER_BINDING * len(present)
            pause_seconds = min(pause_seconds, _CHECK_SECONDS_MAX)
            for binding in wanted():
                # The consumer may have removed this binding while an earlier one was restored.
                is_missing = binding.key not in present and binding in wanted()
                if is_missing and await client.put_binding(binding):
                    details = {"queue": binding.queue, "pattern": binding.pattern}
                    _log.warning("binding_restored", extra=details)
        except RaftqError as error:
            _log.warning("bindings_not_checked", extra={"error": str(error)})


class BindingRestorer:
    """Runs `restore_bindings` for a blocking program. Create it on the client's event loop."""

    def __init__(self, client: AsyncClient, wanted: Callable[[], Collection[Binding]]) -> None:
        self._process = os.getpid()
        self._task = asyncio.create_task(restore_bindings(client, wanted))

    def stop(self) -> None:
        """Stop restoring. Any thread may call this; in a forked child it does nothing."""
        loop = self._task.get_loop()
        if self._process == os.getpid() and not loop.is_closed():
            loop.call_soon_threadsafe(self._task.cancel)
