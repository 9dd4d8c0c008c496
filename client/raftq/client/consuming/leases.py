"""The lease engine that workers and framework bridges share.

`LeaseRequest` acquires leases, `HeldLeases` keeps them alive, and `Settlements` reports their
outcomes. All three run on the client's event loop and keep retrying while the cluster is
unavailable. The owner decides how many tasks to lease and what a lost lease means.
"""

import asyncio
import itertools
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
from raftq.client.methods.base import loop_time
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol import limits
from raftq.protocol.commands import (
    AckItem,
    AgainItem,
    ExtendItem,
    FailItem,
    RequeueItem,
    RunEnd,
    SuspendItem,
    fans_out,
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
_BATCH_BYTES_MAX: Final = 2 * limits.MIB
"""A node briefly holds about five copies of a batch, which must fit even if its memory is full."""
_RETRY_BATCH_BYTES_MAX: Final = limits.MIB
"""The limit after a failure. Nodes with slow links may never replicate a full batch in time."""
_FOLLOW_UP_BYTES: Final = _BATCH_BYTES_MAX // limits.FOLLOW_UPS_MAX
"""A full node admits a batch as a whole, so it has no more follow-ups than one ack may have."""

Settlement: TypeAlias = AckItem | FailItem | RequeueItem | SuspendItem | RunEnd
_Send: TypeAlias = Callable[[Sequence[Any]], Awaitable[list[SettledTask]]]
Lease = TypeVar("Lease", bound="HeldLease")


class ErrorReporter(Protocol):
    """Receives the errors of failed requests, with a log level and a log event name."""

    def __call__(self, level: int, event: str, error: RaftqError, **fields: object) -> None: ...


def _log_error(level: int, event: str, error: RaftqError, **fields: object) -> None:
    _log.log(level, event, extra={**fields, "error": str(error)})


async def _lease(client: AsyncClient, queues: Sequence[str], **options: Any) -> list[LeasedTask]:
    with allow_slow_transfers():
        return await client.lease(queues, **options)


@dataclass(frozen=True, slots=True)
class LeaseTerms:
    """What all lease calls of one worker have in common."""

    worker: str
    lease_seconds: float
    takes_steps: bool
    clock: Callable[[], float]
    takes_failures: bool = False

    def new_call(self, client: AsyncClient) -> Callable[..., Awaitable[list[LeasedTask]]]:
        """Return `client.lease` with these terms and a new request id, which retries share."""
        return partial(
            _lease,
            client,
            worker=self.worker,
            lease=self.lease_seconds,
            request_id=client.new_id().hex(),
            takes_steps=self.takes_steps,
            takes_failures=self.takes_failures,
        )


class LeaseRequest:
    """One request for leases, which keeps its id until the cluster has answered it.

    A call that fails may have been granted anyway. Sending the same id again returns those leases,
    which would otherwise expire unused and count as crashes.
    """

    def __init__(
        self,
        client: AsyncClient,
        isolation: Isolation,
        terms: LeaseTerms,
        on_error: ErrorReporter = _log_error,
    ) -> None:
        self._lease = terms.new_call(client)
        self._isolation = isolation
        self._on_error = on_error
        self.first_sent_at = terms.clock()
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
    progress_in_flight: asyncio.Event | None = None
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
        *,
        clock: Callable[[], float],
        on_lost: Callable[[Lease, str], None],
        on_removed: Callable[[int], None] = lambda token: None,
        on_error: ErrorReporter = _log_error,
        batch_size: int = limits.SETTLEMENTS_PER_CALL_MAX,
    ) -> None:
        self.client = client
        self.lease_seconds = lease_seconds
        self.clock = clock
        self.on_lost = on_lost
        self.on_removed = on_removed
        self.on_error = on_error
        self.batch_size = batch_size

        self._interval = lease_seconds / _EXTENSIONS_PER_LEASE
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
        held.renew(requested_at + self.lease_seconds)

    def get(self, token: int) -> Lease | None:
        return self._held.get(token)

    def all(self) -> list[Lease]:
        return list(self._held.values())

    def remove(self, token: int) -> Lease | None:
        """Stop extending a lease, and return it if it was held."""
        self.on_removed(token)
        return self._held.pop(token, None)

    def lose(self, held: Lease, code: str) -> None:
        """Report a lease that the cluster has rejected as lost, unless its outcome is queued."""
        if not held.is_settling and self.remove(held.token):
            held.is_lost = True
            self.on_lost(held, code)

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
            if in_flight := next(
                (x.progress_in_flight for x in unrecorded if x.progress_in_flight), None
            ):
                await in_flight.wait()
                continue
            try:
                await self._send_extensions(unrecorded, None)
            except OUTAGE:
                raise
            except RaftqError as error:  # Rejected progress must not hold up the outcomes.
                self.on_error(logging.WARNING, "extend_failed", error)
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
                batches = self._batches(self.all())
                await asyncio.gather(*(self._extend(batch, self._interval) for batch in batches))
        finally:
            await cancel_and_wait(reporting)

    def needs_confirmation(self, held: Lease) -> bool:
        """Return whether a lease could expire before the next periodic extension succeeds."""
        return held.held_until - self.clock() < self.lease_seconds / 2

    async def confirm(self, *leases: Lease) -> None:
        """Extend leases until each is certain to be either still valid or lost."""
        while left := [each for each in leases if not each.is_lost]:
            if not await self._extend(left, self.lease_seconds):
                await asyncio.sleep(_RETRY_SECONDS)
            elif all(self.clock() < x.held_until or x.token not in self._held for x in left):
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
                await self.client.requeue_many(items, timeout=left)
            except RaftqError as error:
                self.on_error(logging.ERROR, "give_back_failed", error, leases=len(items))

        wanted = list(self._held if tokens is None else tokens)
        released = [held for token in wanted if (held := self.remove(token)) is not None]
        await asyncio.gather(*map(send, self._batches(released)))

    async def _send_progress(self) -> None:
        """Send each group its progress, without waiting for a group that is down."""
        senders: dict[int, asyncio.Task[None]] = {}

        async def send(group: int) -> None:
            unsent = [x for x in self.all() if x.progress is not None and not x.progress_in_flight]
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

    async def _extend(self, held: Sequence[Lease], timeout: float) -> bool:
        """Extend leases, remove those that are lost, and return whether the cluster answered."""
        held_until = self.clock() + self.lease_seconds
        try:
            outcomes = await self._send_extensions(held, timeout)
        except RaftqError as error:
            self.on_error(logging.WARNING, "extend_failed", error)
            return False
        for each, outcome in zip(held, outcomes, strict=True):
            if not outcome.error_code:
                each.renew(held_until)
            else:
                self.lose(each, outcome.error_code)
        return True

    async def _send_extensions(
        self, held: Sequence[Lease], timeout: float | None
    ) -> list[SettledTask]:
        """Extend leases with their progress.

        Only one request at a time carries the progress of a lease. Otherwise a request that is
        retried could overwrite a newer value.
        """
        lease_ms = milliseconds(self.lease_seconds)
        progress_to_send = {
            lease: lease.progress
            for lease in held
            if lease.progress is not None and lease.progress_in_flight is None
        }
        request_ended = asyncio.Event()
        for lease in progress_to_send:
            lease.progress_in_flight = request_ended  # Other senders skip it, or wait for this.
        items = [ExtendItem(lease.token, lease_ms, progress_to_send.get(lease)) for lease in held]
        try:
            outcomes = await self.client.extend_many(items, timeout=timeout)
        finally:
            request_ended.set()
            for lease in progress_to_send:
                lease.progress_in_flight = None
        for lease, sent_progress in progress_to_send.items():
            if lease.progress is sent_progress:
                lease.progress = None  # Nothing is left to send.
            else:  # Newer progress was reported during the request, and must be sent too.
                self._has_progress.set()
        return outcomes

    def _batches(self, items: Sequence[Lease]) -> list[Sequence[Lease]]:
        """Divide items into requests. Each has one group, which cannot hold up another's."""
        by_group: dict[int, list[Lease]] = {}
        for each in items:
            by_group.setdefault(token_group(each.token), []).append(each)
        size = self.batch_size
        return [own[at : at + size] for own in by_group.values() for at in range(0, len(own), size)]


@dataclass(slots=True)
class _Outbox:
    """The outcomes that wait for one sequence of requests to one Raft group."""

    send: _Send
    has_progress: bool
    """Whether the progress of their leases is recorded first."""
    items: deque[Settlement]
    sender: asyncio.Task[None] | None = None
    fan_out_bytes: int = 0
    """The size of the fan-outs that have joined its next batch."""
    is_sending: bool = False


class Settlements:
    """Sends the outcomes of leases in batches, and retries until the cluster has answered.

    Each kind has at most one request in flight per Raft group, and the outcomes that arrive
    meanwhile form the next batch. Nothing waits for a batch to fill. An outage delays outcomes but
    never drops them. Background acks, fan-outs, and outcomes that must wait for their last progress
    have requests of their own, so that they do not delay the others.

    Args:
        on_settled: Called with each item and the cluster's response to it.
        batch_size: The maximum number of items in one request.
        leases: The leases whose progress is recorded before their outcomes. None by default.
        on_sending: Called before a batch is sent. If it returns True, the batch waits for one
            event-loop iteration, so that another request can share its write. None by default.
        on_answered: Called with the duration of each request in seconds. None by default.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        on_settled: Callable[[Settlement, SettledTask], None],
        on_error: ErrorReporter = _log_error,
        batch_size: int = limits.SETTLEMENTS_PER_CALL_MAX,
        leases: HeldLeases[Any] | None = None,
        on_sending: Callable[[], bool] | None = None,
        on_answered: Callable[[float], None] | None = None,
    ) -> None:
        self.client = client
        self.on_settled = on_settled
        self.on_error = on_error
        self.batch_size = batch_size
        self.leases = leases
        self.on_sending = on_sending
        self.on_answered = on_answered

        self._outboxes: dict[tuple[_Send, int, bool, int], _Outbox] = {}

    def add(self, item: Settlement, *, may_wait: bool = False) -> None:
        """Queue an outcome. With `may_wait`, the leader may delay an ack to save a log entry."""
        group = token_group(item.token)
        has_progress = self.leases is not None and self.leases.has_progress(item.token)
        outbox = self._outbox(settling_method(self.client, item), group, has_progress)
        if fans_out(item):
            outbox = self._fan_out_outbox(item, outbox.send, group, has_progress)
            outbox.fan_out_bytes += _size_bytes(item)
        elif may_wait and isinstance(item, AckItem) and outbox.sender is None:
            outbox = self._background_outbox(group, has_progress) or outbox
        outbox.items.append(item)
        if outbox.sender is None:
            outbox.sender = asyncio.create_task(self._send_all(outbox))

    @property
    def senders(self) -> list[asyncio.Task[None]]:
        """The asyncio tasks that finish once all items are settled. Cancel them to give up."""
        return [outbox.sender for outbox in self._outboxes.values() if outbox.sender is not None]

    def _outbox(self, send: _Send, group: int, has_progress: bool, number: int = 0) -> _Outbox:
        key = send, group, has_progress, number
        if (outbox := self._outboxes.get(key)) is None:
            outbox = self._outboxes[key] = _Outbox(send, has_progress, deque())
        return outbox

    def _background_outbox(self, group: int, has_progress: bool) -> _Outbox | None:
        """Return an idle outbox for a background ack, or None if it must go in an ordinary batch.

        The cluster may delay a background ack. Another ack never queues behind it, because someone
        may be waiting for that task.
        """
        for number in range(_BACKGROUND_REQUESTS_MAX):
            outbox = self._outbox(self.client._ack_in_background, group, has_progress, number)
            if not outbox.is_sending:
                return outbox
        return None

    def _fan_out_outbox(
        self, item: Settlement, send: _Send, group: int, has_progress: bool
    ) -> _Outbox:
        """Return an idle outbox for a fan-out, which a full node may reject for a long time.

        No later outcome may wait behind it, because that outcome may be what frees the memory.
        """
        outboxes = (
            self._outbox(send, group, has_progress, number) for number in itertools.count(1)
        )
        spare_bytes = max(_BATCH_BYTES_MAX - _size_bytes(item), 0)
        return next(
            outbox
            for outbox in outboxes
            if not outbox.is_sending
            and len(outbox.items) < self.batch_size
            and outbox.fan_out_bytes <= spare_bytes
        )

    async def _send_all(self, outbox: _Outbox) -> None:
        await asyncio.sleep(0)  # Outcomes from the same event-loop iteration join the batch.
        outbox.is_sending, outbox.fan_out_bytes = True, 0
        bytes_max = _BATCH_BYTES_MAX
        try:
            while outbox.items:
                if self.on_sending is not None and not outbox.has_progress and self.on_sending():
                    await asyncio.sleep(0)
                batch = self._next_batch(outbox.items, bytes_max)
                if await self._send_batch(outbox, batch):
                    bytes_max = min(bytes_max + bytes_max // 8, _BATCH_BYTES_MAX)
                else:
                    bytes_max = _RETRY_BATCH_BYTES_MAX
                    outbox.items.extendleft(reversed(batch))
                    await asyncio.sleep(_SETTLE_RETRY_SECONDS)
        finally:
            outbox.sender, outbox.is_sending = None, False

    def _next_batch(self, items: deque[Settlement], bytes_max: int) -> list[Settlement]:
        batch = [items.popleft()]
        size = _size_bytes(batch[0])
        while items and len(batch) < self.batch_size:
            size += _size_bytes(items[0])
            if size > bytes_max:
                break
            batch.append(items.popleft())
        return batch

    async def _send_batch(self, outbox: _Outbox, batch: list[Settlement]) -> bool:
        """Send a batch, and return False if it must be retried."""
        try:
            if outbox.has_progress and self.leases is not None:
                await self.leases.flush_progress([item.token for item in batch])
            sent_at = loop_time()
            with allow_slow_transfers():
                settled = await outbox.send(batch)
        except OUTAGE as error:
            self.on_error(logging.WARNING, "settling_delayed", error, items=len(batch))
            return False
        except RaftqError as error:
            if len(batch) == 1:
                self.on_error(logging.ERROR, "settling_failed", error)
                reply = SettledTask(None, error.code)
                if needs_newer_nodes(error):  # An item's reply has no field for a reason.
                    reply = SettledTask(None, ErrorReason.NEEDS_UPGRADE, error.message)
                self.on_settled(batch[0], reply)
                return True
            for item in batch:  # One invalid outcome must not cause the others to be dropped.
                while not await self._send_batch(outbox, [item]):
                    await asyncio.sleep(_SETTLE_RETRY_SECONDS)
            return True
        if self.on_answered is not None:
            self.on_answered(loop_time() - sent_at)
        for item, outcome in zip(batch, settled, strict=True):
            self.on_settled(item, outcome)
        return True


def _size_bytes(item: Settlement) -> int:
    """Estimate an encoded item. A character takes up to 4 bytes, and a task id takes 18."""
    size = 0
    if isinstance(item, (AckItem, AgainItem)):
        size = len((item.result if isinstance(item, AckItem) else item.payload) or b"")
        for part in item.follow_ups:
            size += sum(len(task.payload) + _FOLLOW_UP_BYTES for task in part.tasks)
    elif isinstance(item, FailItem):
        size = 4 * len(item.error)
    elif isinstance(item, SuspendItem):
        for wait in waits_of(item):
            characters = sum(map(len, (wait.name, wait.value_type, *wait.signals)))
            size += len(wait.note) + 18 * len(wait.tasks) + 4 * characters + 30
    return size


def settling_method(client: AsyncClient, item: Settlement) -> _Send:
    match item:
        case AckItem():
            return client.ack_many
        case FailItem():
            return client.fail_many
        case RequeueItem():
            return client.requeue_many
        case _ if isinstance(item, RunEnd):
            return client.end_runs
        case _:  # A `SuspendItem`.
            return client.suspend_many
