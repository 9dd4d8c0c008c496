"""Drafts, which are encoded tasks that have not been sent yet, and the code that sends them.

An *outline* encodes a call without its id. A durable task stores digests of its children's
outlines, to check that a replay spawns the same calls.
"""

import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final, Generic, Protocol, TypeVar, cast
from uuid import UUID

from msgspec import Raw, convert, msgpack, structs

from raftq._aliases import released_names
from raftq.app.errors.frozen import entered
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.job import Job, JobOwner, Sender, with_key
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization import envelope
from raftq.app.serialization.value_types import encode_signal
from raftq.client.arguments.task_options import read_option
from raftq.client.arguments.user_warnings import warn_caller
from raftq.client.async_client import AsyncClient
from raftq.client.transport.task_ids import moved_to, restore_unsent, take_unsent
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import EnqueuedTask
from raftq.protocol.task_limits import without_unlimited_key
from raftq.protocol.wire.envelope import UNREADABLE
from raftq.protocol.wire.scheduled_calls import SCHEDULE_HEADER

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
_NO_HOOKS: Final = nullcontext()
_placing: Final = threading.RLock()
KEYS: Final = ("unique_key", "order_key", "limit_key", "fair_key")
keys_of: Final = attrgetter(*KEYS)
_ordered_keys: Final = attrgetter("order_key", "unique_key", "debounce_key")


@dataclass(slots=True)
class Outgoing:
    """A task that is about to be enqueued. A hook may add headers."""

    task_id: UUID
    name: str
    queue: str
    headers: dict[str, str] = field(default_factory=dict[str, str])


class EnqueueHook(Protocol):
    """The part of `Hook` that an enqueue needs."""

    def enqueuing(self, outgoing: Outgoing) -> None: ...

    def sending(self, queue: str | None, count: int) -> AbstractContextManager[object]: ...


class DraftSender(Protocol):
    """The part of `Placement` that a draft needs."""

    def send(self, access: Connections, draft: Draft[R]) -> Job[R]: ...
    def asend(self, client: AsyncClient, draft: Draft[R]) -> Awaitable[Job[R]]: ...


class Producer(JobOwner, Protocol):
    """The part of an App that a draft needs."""

    @property
    def hooks(self) -> Sequence[EnqueueHook]: ...

    @property
    def _placement(self) -> DraftSender: ...


@released_names("asend is_far is_movable job new_task place plan send with_options")
class Draft(Generic[R_co]):
    """A call with a fixed id and payload that has not been enqueued yet. `task.draft` returns one.

    Enqueueing a draft is idempotent, so it is the way to retry after `OutcomeUnknown`.

    Example:
        >>> draft = add.draft(1, 2)
        >>> draft.enqueue().created, draft.enqueue().created
        (True, False)
    """

    _is_movable = False
    """Whether it is a spread task whose id nobody has seen, so that any group can take it."""
    _claim: bytes | None = None
    """Identifies the enqueue that made the id final, as long as nothing else has used that id."""
    _is_far = False
    """Whether it is a spread task that starts so late that it should wait in the home group."""
    _is_callback = False
    """Whether `on_success` or `on_failure` has added it, so that its workflow does not await it."""
    _callback: Draft[Any] | None = None
    """For the internal task of `on_failure`, the call that it carries with a random id."""
    _fixed_options: TaskOptions | None = None
    """`Policy.fixed`. An outline distinguishes options with only default values from none."""
    _outline_call: Callable[[NewTask], Raw]
    """The method of that name of the task, with its options, that made this draft."""

    def __init__(
        self,
        app: Producer,
        queue: str,
        new_task: NewTask,
        decode: Callable[[bytes | None], R_co],
        has_new_id: bool = True,
    ) -> None:
        self.queue: Final = queue
        self._has_new_id: Final = has_new_id
        self._new_task = new_task
        self._app: Final = app
        self._decode: Final = decode

    def __repr__(self) -> str:
        return f"<draft {self.id} for queue {self.queue!r}>"

    @property
    def id(self) -> UUID:
        if self._is_movable or self._claim:
            self._place(group=None)
        return UUID(bytes=self._new_task.id)

    def _place(self, group: int | None, claim: bytes | None = None) -> None:
        """Make the id final. An unsent, movable id is first rewritten to route to Raft `group`.

        `claim` is a new id, with which `make_movable_again` can undo this.
        """
        with _placing:
            # A forked process may have a copy of the draft. Its id is then no longer unsent.
            if self._is_movable and group is not None and take_unsent([self._new_task.id]):
                moved = moved_to(self._new_task.id, group)
                self._new_task, self._claim = structs.replace(self._new_task, id=moved), claim
            else:
                self._claim = None
            self._is_movable = False

    def _with_options(self, options: TaskOptions) -> Draft[R_co]:
        """Return the same call with different protocol options."""
        self._place(group=None)
        new_task = structs.replace(self._new_task, options=options)
        return Draft(self._app, self.queue, new_task, self._decode, self._has_new_id)

    def enqueue(self) -> Job[R_co]:
        """Enqueue the task. When this returns, a quorum has it on disk."""
        with around_sending(self._app, self.queue, has_new_id=self._has_new_id):
            return self._send()

    async def aenqueue(self) -> Job[R_co]:
        """Async version of `enqueue`."""
        with around_sending(self._app, self.queue, has_new_id=self._has_new_id):
            return await self._asend()

    def signal(
        self, name: str, value: object = None, *, idempotency_key: str | None = None
    ) -> Job[R_co]:
        """Send a signal to this task, and enqueue it in the same log entry unless it exists.

        The task is found by its id, or by its unique key with `on_conflict="existing"`. Its
        arguments only matter if it is created. With a unique key, a task that has finished or is
        ending gets a successor. `idempotency_key` works as in `Job.signal`: a duplicate starts
        nothing, and returns the job of the first receiver.

        Example:
            >>> @app.durable
            ... def chat(room: int) -> str:
            ...     return current().wait_signal("message").value
            >>> job = chat.options(id="chat-17").draft(17).signal("message", "hello")
            >>> _ = testing.run_pending()
            >>> job.created, job.result()
            (True, 'hello')

        Raises:
            Conflict: The task with this id has finished or is ending, or has 100 signals that it
                has not waited for. Nothing was enqueued or sent.
            InvalidArguments, PayloadTooLarge: The value cannot be encoded, or is too large.
        """
        send = self._signal(name, value, idempotency_key)
        with around_sending(self._app, self.queue):
            return self._app._access.run(send)

    async def asignal(
        self, name: str, value: object = None, *, idempotency_key: str | None = None
    ) -> Job[R_co]:
        """Async version of `signal`."""
        send = self._signal(name, value, idempotency_key)
        with around_sending(self._app, self.queue):
            return await send(await self._app._access.client())

    def _signal(self, name: str, value: object, key: str | None) -> Sender[Job[R_co]]:
        """Return the function that sends a signal, and enqueues the task if it does not exist."""
        codecs, options = self._app._codecs, self._new_task.options
        encoded = encode_signal(
            self._app.serializer, name, value, codecs.signal_bytes_max, self._app
        )

        async def send(client: AsyncClient, key: str | None) -> Job[R_co]:
            self._place(group=None)  # Make the id final, in its current Raft group.
            enqueued = await client.signal_with_start(
                self.queue, self._new_task, name, encoded, idempotency_key=key
            )
            return self._job(enqueued)

        # A retried step may draft the task with a new id, but its unique key stays the same.
        unique_key = options.unique_key if options else None
        receiver = unique_key or self._new_task.id
        destination = repr((self.queue, receiver, name)).encode()
        return with_key(send, key, codecs, destination, encoded)  # A step derives a missing key.

    def _send(self) -> Job[R_co]:
        """Enqueue the task without entering the `sending` hooks, which the caller has done."""
        return self._app._placement.send(self._app._access, self)

    async def _asend(self) -> Job[R_co]:
        """Async version of `_send`."""
        return await self._app._placement.asend(await self._app._access.client(), self)

    async def _send_alone(self, client: AsyncClient) -> Job[R_co]:
        """Enqueue only this draft, and leave a conflict to the general path, `send_drafts`."""
        try:
            (reply,) = await client.enqueue_many(self.queue, [self._new_task])
        except Conflict:
            (reply,) = (await send_drafts(client, [self])).values()
        return self._job(reply)

    def _job(self, made: EnqueuedTask | None = None) -> Job[R_co]:
        """Return the draft's job. The reply `made` may name another task with its unique key."""
        if made is None:
            job = Job(self._app, self.id, self._decode)
        else:
            job = Job(self._app, convert(made.id, UUID), self._decode, made.created)
        if (options := self._new_task.options) is not None:
            job._is_debounced = options.debounce_key is not None
        return job

    def _outline(self) -> Raw:
        """Return the call's outline. Digests of it are stored, so its format must not change."""
        call = envelope.unpack((self._callback or self)._new_task.payload)
        options = without_unlimited_key(self._new_task.options) or self._fixed_options
        arguments = [*enumerate(call.args), *sorted(call.kwargs.items())]
        return Raw(msgpack.encode((call.name, self.queue, options and keys_of(options), arguments)))

    def _call_outline(self) -> Raw:
        """Return an outline without declared defaults, which a deployment may change."""
        draft = self._callback or self
        try:
            return draft._outline_call(draft._new_task)
        except Exception:  # An argument's defaults cannot be removed, so use the full outline.
            return self._outline()

    def _plan(self) -> DraftBatch[Job[R_co]]:
        return DraftBatch([self], lambda made: self._job(made.get(self._new_task.id)))


@dataclass(eq=False, repr=False)
class DraftBatch(Generic[R_co]):
    """Drafts to send atomically, parents first, and a function from the replies to their jobs."""

    drafts: Sequence[Draft[Any]]
    outcome: Callable[[Mapping[bytes, EnqueuedTask]], R_co]
    """Returns the jobs. Tasks without a reply are treated as enqueued."""

    async def send(self, client: AsyncClient) -> R_co:
        return self.outcome(await send_drafts(client, self.drafts))


def make_movable_again(drafts: Sequence[Draft[Any]], claim: bytes | None) -> bool:
    """Release drafts that their group has rejected, unless anything else may know one of the ids.

    The claim is an unsent id, so a fork, which may copy the drafts, invalidates it.
    """
    with _placing:
        is_claimed = all(draft._claim == claim for draft in drafts)
        if claim is None or not is_claimed or not take_unsent([claim]):
            return False
        for draft in drafts:
            draft._is_movable = True
        restore_unsent([draft._new_task.id for draft in drafts])
        return True


def outgoing_headers(
    hooks: Sequence[EnqueueHook], id: bytes, name: str, queue: str, options: Mapping[str, Any]
) -> dict[str, str]:
    """Return the option `headers` after the `enqueuing` hooks, or raise InvalidRequest."""
    headers: dict[Any, Any] = read_option("headers", options.get("headers", ()), dict)
    if hooks:
        outgoing = Outgoing(UUID(bytes=id), name, queue, headers)
        for hook in hooks:
            hook.enqueuing(outgoing)
        headers = cast("dict[Any, Any]", {**outgoing.headers})
    for key, value in headers.items():
        if not (isinstance(key, str) and isinstance(value, str)):
            try:  # A value such as a UUID is encoded as a string.
                msgpack.decode(msgpack.encode((key, value)), type=tuple[str, str])
            except UNREADABLE:
                problem = f"header {key!r} is {value!r}; names and values must be str"
                raise InvalidRequest(problem) from None
    headers.pop(SCHEDULE_HEADER, None)  # Forwarded headers must not mark this call as scheduled.
    return headers


def around_sending(
    app: Producer, *queues: str, has_new_id: bool = False
) -> AbstractContextManager[object]:
    """Enter the hooks' `sending` contexts for a request with one task per item of `queues`."""
    if has_new_id and (run := current_run.get()) is not None:
        run._note_enqueue()
    if not app.hooks:
        return _NO_HOOKS
    queue = queues[0] if len(set(queues)) == 1 else None
    return entered(hook.sending(queue, len(queues)) for hook in app.hooks)


async def send_drafts(
    client: AsyncClient, drafts: Sequence[Draft[Any]], timeout: float | None = None
) -> dict[bytes, EnqueuedTask]:
    """Enqueue drafts atomically in one request, and return the replies by task id."""
    if not drafts:
        return {}
    unique = {draft._new_task.id: draft for draft in drafts}
    parts = in_parts((draft.queue, draft._new_task) for draft in unique.values())
    try:
        replies = await _send(client, parts, timeout)
    except Conflict as conflict:
        try:
            replies = await _send(client, [_in_legacy_format(part) for part in parts], timeout)
        except Conflict:
            raise conflict from None
    sent = [task.id for part in parts for task in part.tasks]
    return dict(zip(sent, replies, strict=True))


async def _send(
    client: AsyncClient, parts: Sequence[EnqueuePart], timeout: float | None
) -> list[EnqueuedTask]:
    if len(parts) == 1:
        return await client.enqueue_many(parts[0].queue, parts[0].tasks, timeout=timeout)
    return await client.enqueue_parts([(part.queue, part.tasks) for part in parts], timeout=timeout)


def _in_legacy_format(part: EnqueuePart) -> EnqueuePart:
    """Encode tasks as version 0.1.0 did, so that retrying one of its enqueues is no conflict."""
    tasks = [
        structs.replace(task, payload=envelope.without_module(task.payload)) for task in part.tasks
    ]
    return EnqueuePart(part.queue, tasks)


def in_parts(tasks: Iterable[tuple[str, NewTask]]) -> list[EnqueuePart]:
    """Group tasks by queue into few parts, which the cluster enqueues one after the other.

    Parents precede their children. Tasks of equal depth keep their order if they share an order,
    unique or debounce key: a task that would overtake another waits for a further *lap* through the
    queues. All others keep their order within each queue.
    """
    depths: dict[bytes, int] = {}
    ranks: dict[tuple[int, str], int] = {}
    latest: dict[tuple[int, int, str], tuple[int, int]] = {}  # The lap and rank of each key.
    parts: dict[tuple[int, int, int, str], list[NewTask]] = {}
    for queue, task in tasks:
        options, depth, lap = task.options, 0, 0
        if options is not None and options.depends_on:
            depth = max(depths.get(parent, -1) for parent in options.depends_on) + 1
        depths[task.id] = depth
        rank = ranks.setdefault((depth, queue), len(ranks))
        if options is not None:
            keys = [(depth, kind, key) for kind, key in enumerate(_ordered_keys(options)) if key]
            for key in keys:
                last_lap, last_rank = latest.get(key, (0, 0))
                lap = max(lap, last_lap + (rank < last_rank))
            for key in keys:
                latest[key] = lap, rank
        parts.setdefault((depth, lap, rank, queue), []).append(task)
    if len(parts) > limits.BATCHES_MAX >= len(ranks):
        warn_caller(
            f"tasks that share a key change queues about {limits.BATCHES_MAX:,} times or more in "
            "one request, so they keep their order only within each queue; send smaller requests"
        )
        for depth, lap, rank, queue in sorted(parts):
            if lap:
                later = parts.pop((depth, lap, rank, queue))
                parts.setdefault((depth, 0, rank, queue), []).extend(later)
    return [EnqueuePart(place[-1], parts[place]) for place in sorted(parts)]
