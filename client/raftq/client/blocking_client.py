"""The blocking client, which runs an `AsyncClient` on a background thread."""

import os
import weakref
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import update_wrapper
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar, Unpack, cast

from raftq._aliases import released_names
from raftq.client.arguments.filters import FilterKeywords, reusable
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.client.direct_calls import Inline
from raftq.client.events import BlockingEvents, Events
from raftq.client.loop_thread import LoopThread, is_in_finalizer
from raftq.client.transport.forks import after_fork, notice_fork
from raftq.protocol.errors import InvalidRequest, NoLeader
from raftq.protocol.fields import Consistency
from raftq.protocol.replies import TaskStatus

P = ParamSpec("P")
R = TypeVar("R")
_CLOSED: Final = "this client is closed"
_BEFORE_FORK: Final = "this client was created before a fork; create one in each process"


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, R]],
    inline: bool = False,
) -> Callable[Concatenate[Client, P], R]:
    """Wrap a coroutine method as a blocking method with the same signature. See `Inline`."""

    def call(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> R:
        for argument in (*args, *kwargs.values()):
            if hasattr(argument, "__next__"):
                # A generator must run on this thread: it may read a database cursor, or block.
                named = {name: _consumed(value) for name, value in kwargs.items()}
                return cast("Callable[..., R]", call)(self, *map(_consumed, args), **named)

        def bound(client: AsyncClient) -> Coroutine[Any, Any, R]:
            return method(client, *args, **kwargs)

        try:
            return self.run(Inline(bound) if inline else bound)
        except NoLeader as error:  # The frames of the retry loop would only bury the message.
            raise error.with_traceback(None) from None

    update_wrapper(call, method)
    return call


def _consumed(argument: Any) -> object:
    return list(argument) if hasattr(argument, "__next__") else argument


def _direct(
    method: Callable[Concatenate[AsyncClient, P], R],
) -> Callable[Concatenate[Client, P], R]:
    """Wrap a method that does not wait."""

    def call(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return method(self._client, *args, **kwargs)

    update_wrapper(call, method)
    return call


def _blocking_events(
    method: Callable[Concatenate[AsyncClient, P], Events],
) -> Callable[Concatenate[Client, P], BlockingEvents]:
    """Wrap a method that returns `Events`."""

    def call(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> BlockingEvents:
        return BlockingEvents(method(self._client, *args, **kwargs), self._run_and_wait)

    update_wrapper(call, method)
    return call


@released_names("over")
class Client:
    """A blocking client of one cluster, with the arguments and methods of `AsyncClient`.

    Use it in `with`, or call `close`; otherwise it is closed at interpreter exit. It is
    thread-safe. In a forked child it rejects every call, because two processes on one connection
    would read each other's replies.

    Example:
        >>> with Client("raftq://127.0.0.1:7601", timeout="5s") as client:
        ...     client.enqueue("mail", b"hello").created
        True
    """

    def __init__(
        self,
        addresses: str | Sequence[str] | None = None,
        *,
        timeout: Duration = 10.0,
        name: str = "python",
        token: str | None = None,
        tls_ca: str | os.PathLike[str] | None = None,
        connect_timeout: Duration | None = None,
    ) -> None:
        self._initialize(
            AsyncClient(
                addresses,
                timeout=timeout,
                name=name,
                token=token,
                tls_ca=tls_ca,
                connect_timeout=connect_timeout,
            )
        )

    @classmethod
    def _over(cls, client: AsyncClient) -> Self:
        """Create a blocking client that takes exclusive ownership of an `AsyncClient`."""
        blocking = cls.__new__(cls)
        blocking._initialize(client)
        return blocking

    def _initialize(self, client: AsyncClient) -> None:
        notice_fork()
        self._client = client
        self._unusable_reason: str | None = None
        self._thread = LoopThread(client)
        self._finalizer = weakref.finalize(self, self._thread.request_stop)
        self._finalizer.atexit = False  # The thread has its own exit handler.
        _open_clients.add(self)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        """Run the coroutine `call(async_client)` on the client's thread, and return its result.

        A `__del__` method often runs on a client's own thread, where it cannot wait. In that case
        the call is only started, and the result is None.

        Raises:
            InvalidRequest: The client is closed, or the caller is on the client's own thread.
            ConnectionLost: Another thread closed the client during the call.
        """
        if not is_in_finalizer():
            return self._run_and_wait(call)
        if self._unusable_reason is not None:
            raise InvalidRequest(self._unusable_reason)
        self._thread.run_detached(call)
        return cast(R, None)

    def _run_and_wait(self, call: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        notice_fork()
        self._reject_own_thread()
        if self._unusable_reason is not None:
            raise InvalidRequest(self._unusable_reason)
        if (direct := self._thread.direct) is not None and type(call) is Inline:
            result: R = direct.run(call)
            return result
        return self._thread.bridge.run(lambda: call(self._client))

    def close(self) -> None:
        """Close the connections and stop the thread. This is idempotent.

        Raises:
            InvalidRequest: The caller is on the client's own thread, which cannot wait for itself.
        """
        notice_fork()
        waits = not is_in_finalizer()
        if waits:
            self._reject_own_thread()
        if self._unusable_reason is _BEFORE_FORK:
            return
        self._unusable_reason = _CLOSED
        if waits:
            self._thread.stop()
        else:
            self._thread.request_stop()

    def _disable_after_fork(self) -> None:
        """Disable the client in a forked child without touching resources that the parent uses."""
        self._finalizer.detach()  # The finalizer would write to the parent loop's wake-up socket.
        self._unusable_reason = _BEFORE_FORK
        if self._thread.direct is not None:
            self._thread.direct.end_after_fork()

    def _reject_own_thread(self) -> None:
        if self._thread.is_current:
            raise InvalidRequest(
                "cannot block the client's own thread; use AsyncClient in coroutines"
            )

    @property
    def last_index(self) -> int:
        """The highest log index that this client has seen; see `AsyncClient.last_index`."""
        return self._client.last_index

    new_id = _direct(AsyncClient.new_id)
    new_task = _direct(AsyncClient.new_task)
    enqueue = _blocking(AsyncClient.enqueue, inline=True)
    enqueue_many = _blocking(AsyncClient.enqueue_many, inline=True)
    enqueue_parts = _blocking(AsyncClient.enqueue_parts)
    prepare = _blocking(AsyncClient.prepare, inline=True)
    confirm = _blocking(AsyncClient.confirm, inline=True)
    confirm_many = _blocking(AsyncClient.confirm_many)
    publish = _blocking(AsyncClient.publish, inline=True)
    bind = _blocking(AsyncClient.bind)
    put_binding = _blocking(AsyncClient.put_binding)
    unbind = _blocking(AsyncClient.unbind)
    bindings = _blocking(AsyncClient.bindings)
    set_value = _blocking(AsyncClient.set_value, inline=True)
    set_result = _blocking(AsyncClient.set_result, inline=True)
    add_to_value = _blocking(AsyncClient.add_to_value, inline=True)
    delete_values = _blocking(AsyncClient.delete_values, inline=True)
    values = _blocking(AsyncClient.values, inline=True)
    lease = _blocking(AsyncClient.lease)
    watch = _blocking(AsyncClient.watch)
    announce_worker = _blocking(AsyncClient.announce_worker)
    ack = _blocking(AsyncClient.ack, inline=True)
    ack_many = _blocking(AsyncClient.ack_many)
    fail = _blocking(AsyncClient.fail)
    fail_many = _blocking(AsyncClient.fail_many)
    requeue = _blocking(AsyncClient.requeue)
    requeue_many = _blocking(AsyncClient.requeue_many)
    extend = _blocking(AsyncClient.extend)
    extend_many = _blocking(AsyncClient.extend_many)
    cancel = _blocking(AsyncClient.cancel)
    cancel_many = _blocking(AsyncClient.cancel_many)
    edit = _blocking(AsyncClient.edit)
    arguments = _blocking(AsyncClient.arguments)
    retry = _blocking(AsyncClient.retry)
    restart = _blocking(AsyncClient.restart)
    cancel_where = _blocking(AsyncClient.cancel_where)
    purge = _blocking(AsyncClient.purge)
    resumes = _blocking(AsyncClient.resumes)
    retry_where = redrive = _blocking(AsyncClient.retry_where)
    discard = _blocking(AsyncClient.discard)
    move = _blocking(AsyncClient.move)
    task = _blocking(AsyncClient.task, inline=True)
    result = _blocking(AsyncClient.result, inline=True)
    payload = _blocking(AsyncClient.payload)
    why = _blocking(AsyncClient.why)
    tasks_page = _blocking(AsyncClient.tasks_page)

    def tasks(
        self,
        *,
        newest_first: bool = False,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> Iterator[TaskStatus]:
        """Iterate over all matching tasks; see `AsyncClient.tasks`."""
        where = reusable(where)
        after: int | None = 0
        while after is not None:
            page = self.tasks_page(
                after=after,
                newest_first=newest_first,
                consistency=consistency,
                timeout=timeout,
                **where,
            )
            yield from page.tasks
            after = page.next_after

    search = _blocking(AsyncClient.search)
    record = _blocking(AsyncClient.record)
    erase = _blocking(AsyncClient.erase)
    statistics = _blocking(AsyncClient.statistics)
    errors = _blocking(AsyncClient.errors)
    workflows = _blocking(AsyncClient.workflows)
    workflow = _blocking(AsyncClient.workflow)
    schedule_runs = _blocking(AsyncClient.schedule_runs)
    findings = _blocking(AsyncClient.findings)
    report_attempts = _blocking(AsyncClient.report_attempts)
    checkpoint = _blocking(AsyncClient.checkpoint)
    record_failures = _blocking(AsyncClient.record_failures)
    suspend_many = _blocking(AsyncClient.suspend_many)
    end_wait = _blocking(AsyncClient.end_wait)
    widen_wait = _blocking(AsyncClient.widen_wait)
    end_runs = _blocking(AsyncClient.end_runs)
    signal = _blocking(AsyncClient.signal)
    signal_with_start = _blocking(AsyncClient.signal_with_start)
    steps = _blocking(AsyncClient.steps)
    plan_repair = _blocking(AsyncClient.plan_repair)
    repair = _blocking(AsyncClient.repair)
    emit = _blocking(AsyncClient.emit)
    read_feed = _blocking(AsyncClient.read_feed)
    feed_head = _blocking(AsyncClient.feed_head)
    events = _blocking_events(AsyncClient.events)
    task_names = _blocking(AsyncClient.task_names)
    workers = _blocking(AsyncClient.workers)
    queue = _blocking(AsyncClient.queue)
    queue_limits = _blocking(AsyncClient.queue_limits)
    queues = _blocking(AsyncClient.queues)
    quota = _blocking(AsyncClient.quota)
    limits = _blocking(AsyncClient.limits)
    schedules = _blocking(AsyncClient.schedules)
    schedule = _blocking(AsyncClient.schedule)
    set_queue = _blocking(AsyncClient.set_queue)
    delete_queue = _blocking(AsyncClient.delete_queue)
    pause = _blocking(AsyncClient.pause)
    resume = _blocking(AsyncClient.resume)
    set_limit = _blocking(AsyncClient.set_limit)
    set_override = _blocking(AsyncClient.set_override)
    set_quota = _blocking(AsyncClient.set_quota)
    set_schedule = _blocking(AsyncClient.set_schedule)
    put_schedule = _blocking(AsyncClient.put_schedule)
    pause_schedule = _blocking(AsyncClient.pause_schedule)
    resume_schedule = _blocking(AsyncClient.resume_schedule)
    delete_schedule = _blocking(AsyncClient.delete_schedule)

    def group(self, number: int) -> "Client":
        """Return a client that sees only one Raft group. The home group's number is 0."""
        return Client._over(self._client.group(number))

    groups = _blocking(AsyncClient.groups)
    add_group = _blocking(AsyncClient.add_group)
    drain_group = _blocking(AsyncClient.drain_group)
    retire_group = _blocking(AsyncClient.retire_group)
    prefer_leader = _blocking(AsyncClient.prefer_leader)
    spread_queue = _blocking(AsyncClient.spread_queue)
    enqueue_spread = _blocking(AsyncClient.enqueue_spread)

    cluster = _blocking(AsyncClient.cluster)
    add_member = _blocking(AsyncClient.add_member)
    remove_member = _blocking(AsyncClient.remove_member)
    transfer_leadership = _blocking(AsyncClient.transfer_leadership)
    reset_time = _blocking(AsyncClient.reset_time)
    resolve_dispute = _blocking(AsyncClient.resolve_dispute)
    member = _blocking(AsyncClient.member)
    changes = _blocking(AsyncClient.changes)


_open_clients: Final[weakref.WeakSet[Client]] = weakref.WeakSet()


def _after_fork() -> None:
    for client in list(_open_clients):
        client._disable_after_fork()


after_fork(_after_fork)
