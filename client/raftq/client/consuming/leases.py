"""The lease engine that workers and framework bridges share.

`LeaseRequest` acquires leases, `HeldLeases` keeps them alive, and `Settlements` reports their
outcomes. All three run on the client's event loop and keep retrying while the cluster is
unavailable. The owner decides how many tasks to lease and what a lost lease means.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, Protocol, TypeAlias, TypeVar

from raftq.client.arguments.times import milliseconds
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.isolation import Isolation
from raftq.client.consuming.outages import OUTAGE
from raftq.protocol import limits
from raftq.protocol.commands import (
    AckItem,
    AgainItem,
    ExtendItem,
    FailItem,
    RequeueItem,
    RunEnd,
    SuspendItem,
    waits_of,
)
from raftq.protocol.errors import ErrorReason, RaftqError, RequestError
from raftq.protocol.placement import token_group
from raftq.protocol.replies import LeasedTask, SettledTask
from raftq.protocol.upgrades import needs_newer_nodes

_log = logging.getLogger(__name__)

_LONG_POLL_SECONDS: Final = 20.0
_RETRY_SECONDS: Final = 0.5
_SETTLE_RETRY_SECONDS: Final = 0.2
_EXTENSIONS_PER_LEASE: Final = 3
_PROGRESS_INTERVAL_SECONDS: Final = 0.5
"""The minimum time between two progress reports, because each one is a log entry."""
_BACKGROUND_REQUESTS_MAX: Final = 4
_BATCH_BYTES_MAX: Final = limits.REQUEST_BYTES_MAX // 2
"""A request over the size limit would be rejected together with every outcome in it."""

Settlement: TypeAlias = AckItem | FailItem | RequeueItem | SuspendItem | RunEnd
Item = TypeVar("Item", bound=Settlement)
Lease = TypeVar("Lease", bound="HeldLease")


class ErrorReporter(Protocol):
    """Receives the errors of failed requests, with a log level and a log event name."""

    def __call__(self, level: int, event: str, error: RaftqError, **fields: object) -> None: ...


def _log_error(level: int, event: str, error: RaftqError, **fields: object) -> None:
    _log.log(level, event, extra={**fields, "error": str(error)})


class LeaseRequest:
    """One request for leases, which keeps its id until the cluster has answered it.

    A call that fails may have been granted anyway. Sending the same id again returns those leases,
    which would otherwise expire unused and count as crashes.
    """

    def __init__(
        self,
        client: AsyncClient,
        isolation: Isolation,
        worker: str,
        lease_seconds: float,
        now: float,
        on_error: ErrorReporter = _log_error,
        takes_steps: bool = False,
        takes_failures: bool = False,
    ) -> None:
        self._lease = partial(
            client.lease,
            worker=worker,
            lease=lease_seconds,
            request_id=client.new_id().hex(),
            takes_steps=takes_steps,
            takes_failures=takes_failures,
        )
        self._isolation = isolation
        self._on_error = on_error
        self.first_sent_at = now
        self.has_failed = False
        """Whether the latest `send` failed."""

    async def send(
        self, queues: Sequence[str], count: int, prefetch: int, may_wait: bool, linger_ms: int = 0
    ) -> list[LeasedTask] | None:
        """Return the granted leases, or None if the call failed or a suspect interrupted it.

        A failed call pauses before it returns, so the caller can retry immediately.

        Raises:
            RequestError: The cluster will never grant the request.
        """
        wait = _LONG_POLL_SECONDS if may_wait else 0
        call = partial(self._lease, queues, count=count, prefetch=prefetch, wait=wait)
        if linger_ms:
            call = partial(call, linger=linger_ms / 1_000)
        self.has_failed = False
        try:
            return await self._isolation.lease(call)
        except RequestError:
            raise
        except RaftqError as error:
            self.has_failed = True
            self._on_error(logging.WARNING, "lease_failed", error)
            await asyncio.sleep(_RETRY_SECONDS)
            return None


@dataclass(slots=True, eq=False)
class HeldLease:
    token: int
    held_until: float = math.inf
    progress: bytes | None = None
    """The latest progress, until the cluster has recorded it."""
    progress_reports: int = 0
    progress_sent: asyncio.Event | None = None
    """Present while a request carries its progress, and set when that request ends."""
    is_settling: bool = False
    """Whether the outcome is queued. The response to it then shows whether the lease was lost."""
    is_lost: bool = False

    def renew(self, held_until: float) -> None:
        self.held_until = held_until


class HeldLeases(Generic[Lease]):
    """The leases of one owner by fencing token, which are extended together.

    Args:
        clock: Measures leases, in seconds.
        on_lost: Called with each lease that the cluster no longer extends, and the error code.
        on_removed: Called with the token of each lease that is no longer held, for any reason.
        batch_size: The maximum number of leases in one request.
    """

    def __init__(
        self,
        client: AsyncClient,
        lease_seconds: float,
        clock: Callable[[], float],
        on_lost: Callable[[Lease, str], None],
        on_removed: Callable[[int], None] = lambda token: None,
        on_error: ErrorReporter = _log_error,
        batch_size: int = limits.SETTLEMENTS_PER_CALL_MAX,
    ) -> None:
        self._client = client
        self._lease_seconds = lease_seconds
        self._interval = lease_seconds / _EXTENSIONS_PER_LEASE
        self._clock = clock
        self._on_lost = on_lost
        self._on_removed = on_removed
        self._on_error = on_error
        self._batch_size = batch_size
        self._held: dict[int, Lease] = {}
        self._has_progress = asyncio.Event()

    def __contains__(self, token: int) -> bool:
        return token in self._held

    def __len__(self) -> int:
        return len(self._held)

    def add(self, held: Lease, requested_at: float) -> None:
        """Hold a lease whose request was first sent at `requested_at`.

        The response may have been delayed for any time, by the network or because this process was
        frozen. The time of the request is therefore the only safe start of the lease.
        """
        self._held[held.token] = held
        held.renew(requested_at + self._lease_seconds)

    def get(self, token: int) -> Lease | None:
        return self._held.get(token)

    def all(self) -> list[Lease]:
        return list(self._held.values())

    def remove(self, token: int) -> Lease | None:
        """Stop extending a lease, and return it if it was held."""
        self._on_removed(token)
        return self._held.pop(token, None)

    def report_progress(self, token: int, progress: bytes) -> None:
        if (held := self._held.get(token)) is not None:
            held.progress = progress
            held.progress_reports += 1
            self._has_progress.set()

    def has_progress(self, token: int) -> bool:
        """Return whether a lease has progress that the cluster has not recorded yet."""
        return (held := self._held.get(token)) is not None and held.progress is not None

    async def flush_progress(self, tokens: Iterable[int]) -> None:
        """Record the last progress of leases of one group, or raise if the cluster is unavailable.

        The cluster rejects progress after the end of a lease, so this must precede the outcome.
        """
        await self._flush([held for token in tokens if (held := self._held.get(token))])

    async def _flush(self, held: Sequence[Lease]) -> None:
        while unrecorded := [each for each in held if each.progress is not None]:
            if in_flight := next((x.progress_sent for x in unrecorded if x.progress_sent), None):
                await in_flight.wait()
                continue
            try:
                await self._send_extensions(unrecorded, None)
            except OUTAGE:
                raise
            except RaftqError as error:  # Rejected progress must not hold up the outcomes.
                self._on_error(logging.WARNING, "extend_failed", error)
            return

    async def keep_alive(self) -> None:
        """Extend all leases three times per lease duration, and send progress, until cancelled."""
        reporting = asyncio.create_task(self._send_progress())
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            while True:
                # The interval runs from start to start. A call that timed out has used it up, and
                # another full interval would let the leases expire before the retry.
                await asyncio.sleep(started_at + self._interval - loop.time())
                started_at = loop.time()
                await self._extend_in_batches(self.all())
        finally:
            reporting.cancel()
            await asyncio.wait([reporting])

    def needs_confirmation(self, held: Lease) -> bool:
        """Return whether a lease could expire before the next periodic extension succeeds."""
        return held.held_until - self._clock() < self._lease_seconds / 2

    async def confirm(self, *leases: Lease) -> None:
        """Extend leases until each is certain to be either still valid or lost."""
        while left := [each for each in leases if not each.is_lost]:
            if not await self._extend(left, self._lease_seconds):
                await asyncio.sleep(_RETRY_SECONDS)
            elif all(self._clock() < x.held_until or x.token not in self._held for x in left):
                return

    async def requeue(self, timeout: float, tokens: Iterable[int] | None = None) -> None:
        """Release the given leases, or all of them, and try for `timeout` to requeue the tasks."""

        async def send(held: Sequence[Lease]) -> None:
            left = timeout
            if any(each.progress is not None for each in held):
                left = timeout / 2
                with suppress(RaftqError, TimeoutError):
                    async with asyncio.timeout(left):
                        await self._flush(held)
            items = [RequeueItem(each.token) for each in held]
            try:
                await self._client.requeue_many(items, timeout=left)
            except RaftqError as error:
                self._on_error(logging.ERROR, "give_back_failed", error, leases=len(items))

        wanted = list(self._held if tokens is None else tokens)
        released = [held for token in wanted if (held := self.remove(token)) is not None]
        await asyncio.gather(*map(send, self._batches(released)))

    async def _send_progress(self) -> None:
        """Send each group its progress, without waiting for a group that is down."""
        senders: dict[int, asyncio.Task[None]] = {}

        async def send(group: int) -> None:
            unsent = [x for x in self.all() if x.progress is not None and not x.progress_sent]
            for batch in self._batches([x for x in unsent if token_group(x.token) == group]):
                await self._extend(batch, self._interval)
            await asyncio.sleep(_PROGRESS_INTERVAL_SECONDS)

        try:
            while True:
                await self._has_progress.wait()
                self._has_progress.clear()
                for each in self.all():
                    group = token_group(each.token)
                    is_idle = group not in senders or senders[group].done()
                    if each.progress is not None and is_idle:
                        senders[group] = asyncio.create_task(send(group))
                        senders[group].add_done_callback(lambda _: self._has_progress.set())
        finally:
            for sender in senders.values():
                sender.cancel()
            await asyncio.gather(*senders.values(), return_exceptions=True)

    async def _extend_in_batches(self, held: Sequence[Lease]) -> None:
        await asyncio.gather(*(self._extend(each, self._interval) for each in self._batches(held)))

    async def _extend(self, held: Sequence[Lease], timeout: float) -> bool:
        """Extend leases, remove those that are lost, and return whether the cluster answered."""
        held_until = self._clock() + self._lease_seconds
        try:
            outcomes = await self._send_extensions(held, timeout)
        except RaftqError as error:
            self._on_error(logging.WARNING, "extend_failed", error)
            return False
        for each, outcome in zip(held, outcomes, strict=True):
            if not outcome.error_code:
                each.renew(held_until)
            elif not each.is_settling and self.remove(each.token):
                each.is_lost = True
                self._on_lost(each, outcome.error_code)
        return True

    async def _send_extensions(
        self, held: Sequence[Lease], timeout: float | None
    ) -> list[SettledTask]:
        """Extend leases with their progress.

        Only one request at a time carries the progress of a lease. Otherwise a request that is
        retried could overwrite a newer value.
        """
        lease_ms, sent = milliseconds(self._lease_seconds), asyncio.Event()
        carried = {x: x.progress for x in held if x.progress is not None and not x.progress_sent}
        for each in carried:
            each.progress_sent = sent
        items = [ExtendItem(each.token, lease_ms, carried.get(each)) for each in held]
        try:
            outcomes = await self._client.extend_many(items, timeout=timeout)
        finally:
            sent.set()
            for each in carried:
                each.progress_sent = None
        for each, progress in carried.items():
            if each.progress is progress:
                each.progress = None
            else:
                self._has_progress.set()
        return outcomes

    def _batches(self, items: Sequence[Lease]) -> list[Sequence[Lease]]:
        """Divide items into requests. Each has one group, which cannot hold up another's."""
        by_group: dict[int, list[Lease]] = {}
        for each in items:
            by_group.setdefault(token_group(each.token), []).append(each)
        size = self._batch_size
        return [own[at : at + size] for own in by_group.values() for at in range(0, len(own), size)]


class Settlements:
    """Sends the outcomes of leases in batches, and retries until the cluster has answered.

    Each kind has at most one request in flight per Raft group, and the outcomes that arrive
    meanwhile form the next batch. Nothing waits for a batch to fill. An outage delays outcomes but
    never drops them. Background acks, and outcomes that must wait for their last progress, have
    requests of their own, so that they do not delay the others.

    Args:
        on_settled: Called with each item and the cluster's response to it.
        batch_size: The maximum number of items in one request.
        leases: The leases whose progress is recorded before their outcomes. None by default.
    """

    def __init__(
        self,
        client: AsyncClient,
        on_settled: Callable[[Settlement, SettledTask], None],
        on_error: ErrorReporter = _log_error,
        batch_size: int = limits.SETTLEMENTS_PER_CALL_MAX,
        leases: HeldLeases[Any] | None = None,
    ) -> None:
        self._new_group = partial(_GroupSettlements, client, on_settled, on_error, batch_size)
        self._leases = leases
        self._by_group: dict[tuple[int, bool], _GroupSettlements] = {}
        """By Raft group, and by whether progress is recorded first."""

    def add(self, item: Settlement, *, may_wait: bool = False) -> None:
        """Queue an outcome. With `may_wait`, the leader may delay an ack to save a log entry."""
        has_progress = self._leases is not None and self._leases.has_progress(item.token)
        key = token_group(item.token), has_progress
        if (group := self._by_group.get(key)) is None:
            group = self._by_group[key] = self._new_group(self._leases if has_progress else None)
        group.add(item, may_wait)

    @property
    def senders(self) -> list[asyncio.Task[None]]:
        """The asyncio tasks that finish once all items are settled. Cancel them to give up."""
        return [sender for group in self._by_group.values() for sender in group.senders]


class _GroupSettlements:
    def __init__(
        self,
        client: AsyncClient,
        on_settled: Callable[[Settlement, SettledTask], None],
        on_error: ErrorReporter,
        batch_size: int,
        leases: HeldLeases[Any] | None,
    ) -> None:
        shared = on_settled, on_error, batch_size, leases
        self._acks = _Batcher[AckItem](client.ack_many, _ack_bytes, *shared)
        self._background = [
            _Batcher[AckItem](client._ack_in_background, _ack_bytes, *shared)
            for _ in range(_BACKGROUND_REQUESTS_MAX)
        ]
        self._fails = _Batcher[FailItem](client.fail_many, lambda x: 4 * len(x.error), *shared)
        self._requeues = _Batcher[RequeueItem](client.requeue_many, lambda x: 0, *shared)
        self._suspends = _Batcher[SuspendItem](client.suspend_many, _suspend_bytes, *shared)
        self._ends = _Batcher[RunEnd](client.end_runs, _end_bytes, *shared)

    def add(self, item: Settlement, may_wait: bool) -> None:
        if isinstance(item, AckItem):
            (self._background_batcher() if may_wait else self._acks).add(item)
        elif isinstance(item, FailItem):
            self._fails.add(item)
        elif isinstance(item, RunEnd):
            self._ends.add(item)
        elif isinstance(item, SuspendItem):
            self._suspends.add(item)
        else:
            self._requeues.add(item)

    def _background_batcher(self) -> "_Batcher[AckItem]":
        """An ack never queues behind a delayed one, because someone may be waiting for it.

        When acks come faster than that allows, ordinary batches take over until there is a pause.
        """
        if self._acks.sender is not None:
            return self._acks
        return next((batcher for batcher in self._background if not batcher.is_sending), self._acks)

    @property
    def senders(self) -> list[asyncio.Task[None]]:
        batchers: list[_Batcher[Any]] = [self._acks, *self._background]
        batchers += [self._fails, self._requeues, self._suspends, self._ends]
        return [each.sender for each in batchers if each.sender is not None]


class _Batcher(Generic[Item]):
    def __init__(
        self,
        send: Callable[[Sequence[Item]], Awaitable[list[SettledTask]]],
        size: Callable[[Item], int],
        on_settled: Callable[[Settlement, SettledTask], None],
        on_error: ErrorReporter,
        batch_size: int,
        leases: HeldLeases[Any] | None,
    ) -> None:
        self._leases = leases
        self._send = send
        self._size = size
        self._on_settled = on_settled
        self._on_error = on_error
        self._batch_size = batch_size
        self._waiting: deque[Item] = deque()
        self.sender: asyncio.Task[None] | None = None
        self.is_sending = False

    def add(self, item: Item) -> None:
        self._waiting.append(item)
        if self.sender is None:
            self.sender = asyncio.create_task(self._send_all())

    async def _send_all(self) -> None:
        await asyncio.sleep(0)  # Outcomes from the same event-loop iteration join the batch.
        self.is_sending = True
        try:
            while self._waiting:
                batch = self._next_batch()
                if not await self._send_batch(batch):
                    self._waiting.extendleft(reversed(batch))
                    await asyncio.sleep(_SETTLE_RETRY_SECONDS)
        finally:
            self.sender, self.is_sending = None, False

    def _next_batch(self) -> list[Item]:
        batch = [self._waiting.popleft()]
        size = self._size(batch[0])
        while self._waiting and len(batch) < self._batch_size:
            size += self._size(self._waiting[0])
            if size > _BATCH_BYTES_MAX:
                break
            batch.append(self._waiting.popleft())
        return batch

    async def _send_batch(self, batch: list[Item]) -> bool:
        """Send a batch, and return False if it must be retried."""
        try:
            if self._leases is not None:
                await self._leases.flush_progress([item.token for item in batch])
            settled = await self._send(batch)
        except OUTAGE as error:
            self._on_error(logging.WARNING, "settling_delayed", error, items=len(batch))
            return False
        except RaftqError as error:
            if len(batch) == 1:
                self._on_error(logging.ERROR, "settling_failed", error)
                reply = SettledTask(None, error.code)
                if needs_newer_nodes(error):  # An item's reply has no field for a reason.
                    reply = SettledTask(None, ErrorReason.NEEDS_UPGRADE, error.message)
                self._on_settled(batch[0], reply)
                return True
            for item in batch:  # One invalid outcome must not cause the others to be dropped.
                while not await self._send_batch([item]):
                    await asyncio.sleep(_SETTLE_RETRY_SECONDS)
            return True
        for item, outcome in zip(batch, settled, strict=True):
            self._on_settled(item, outcome)
        return True


def _ack_bytes(item: AckItem) -> int:
    size = len(item.result or b"")
    if item.follow_ups:
        size += sum(len(task.payload) for part in item.follow_ups for task in part.tasks)
    return size


def _end_bytes(item: RunEnd) -> int:
    if isinstance(item, AgainItem):
        return _ack_bytes(AckItem(item.token, item.payload, item.follow_ups))
    return _suspend_bytes(item) if isinstance(item, SuspendItem) else 0


def _suspend_bytes(item: SuspendItem) -> int:
    return sum(
        len(x.note) + 18 * len(x.tasks) + 4 * sum(map(len, (x.name, x.value_type, *x.signals))) + 30
        for x in waits_of(item)
    )
