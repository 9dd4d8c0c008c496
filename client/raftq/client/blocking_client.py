"""The blocking client: the same methods, on one background thread with an event loop.

Safe to share between threads, but not with a forked child, in which it refuses every call: two
processes on one connection would read each other's answers. A client that nobody closed is closed
when the interpreter ends.
"""

import os
import weakref
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import update_wrapper
from types import TracebackType
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar, Unpack, cast

from raftq.client.arguments.filters import FilterKeywords
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.client.events import BlockingEvents, Events
from raftq.client.loop_thread import LoopThread, is_dropping
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import Consistency
from raftq.protocol.replies import TaskStatus

P = ParamSpec("P")
R = TypeVar("R")
_CLOSED: Final = "this client is closed"
_BEFORE_FORK: Final = "this client was made before the fork; make one in each process"


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate["Client", P], R]:
    """Return the blocking twin of a method, with the same arguments."""

    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self.run(lambda client: method(client, *args, **kwargs))

    update_wrapper(call, method)
    return call


def _direct(
    method: Callable[Concatenate[AsyncClient, P], R],
) -> Callable[Concatenate["Client", P], R]:
    """Return a method that does not wait, as it is."""

    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> R:
        return method(self._client, *args, **kwargs)  # pyright: ignore[reportPrivateUsage]

    update_wrapper(call, method)
    return call


def _followed(
    method: Callable[Concatenate[AsyncClient, P], Events],
) -> Callable[Concatenate["Client", P], BlockingEvents]:
    """Return the blocking twin of a method that follows events."""

    def call(self: "Client", /, *args: P.args, **kwargs: P.kwargs) -> BlockingEvents:
        return BlockingEvents(method(self._client, *args, **kwargs), self._run_and_wait)  # pyright: ignore[reportPrivateUsage]

    update_wrapper(call, method)
    return call


class Client:
    """A blocking client of one cluster. Use it in `with`, or close it.

    Args:
        addresses: See `AsyncClient`.
        timeout: See `AsyncClient`.
        connect_timeout: See `AsyncClient`.
        name: See `AsyncClient`.
        token: See `AsyncClient`.
        tls_ca: See `AsyncClient`.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        timeout: Duration = 10.0,
        name: str = "python",
        token: str | None = None,
        tls_ca: str | os.PathLike[str] | None = None,
        connect_timeout: Duration | None = None,
    ) -> None:
        self._begin(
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
    def over(cls, client: AsyncClient) -> Self:
        """Return a blocking client with the methods of an asynchronous one, which it owns.

        No other loop may use that one from now on.
        """
        blocking = cls.__new__(cls)
        blocking._begin(client)
        return blocking

    def _begin(self, client: AsyncClient) -> None:
        self._client = client
        self._refusal: str | None = None
        """Why it takes no calls any more."""
        self._thread = LoopThread(client)
        self._dropped = weakref.finalize(self, self._thread.tell_to_end)
        self._dropped.atexit = False  # The thread sees to that itself.
        _open_clients.add(self)

    def __enter__(self) -> "Client":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        """Run a coroutine on the client's thread and wait for it.

        In a `__del__` that Python runs on the thread of a client, as it mostly does, nothing can be
        waited for: the call is only begun, and returns None.

        Raises:
            InvalidRequest: The client is closed, or this is its own thread.
            ConnectionLost: Another thread closed the client meanwhile.
        """
        if not is_dropping():
            return self._run_and_wait(call)
        if self._refusal is not None:
            raise InvalidRequest(self._refusal)
        self._thread.begin(call)
        return cast(R, None)

    def _run_and_wait(self, call: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        self._refuse_own_thread()
        if self._refusal is not None:
            raise InvalidRequest(self._refusal)
        return self._thread.bridge.run(lambda: call(self._client))

    def close(self) -> None:
        """Close the connections and end the thread; harmless when repeated.

        Raises:
            InvalidRequest: This is the client's own thread, which cannot wait for itself.
        """
        waits = not is_dropping()
        if waits:
            self._refuse_own_thread()
        if self._refusal is _BEFORE_FORK:
            return
        self._refusal = _CLOSED
        if waits:
            self._thread.end()
        else:
            self._thread.tell_to_end()

    def _leave_to_parent(self) -> None:
        """Become unusable in a forked child, without touching what the parent goes on using."""
        self._dropped.detach()  # It would write to what wakes the parent's loop.
        self._refusal = _BEFORE_FORK

    def _refuse_own_thread(self) -> None:
        if self._thread.is_current:
            raise InvalidRequest("this is the client's own thread; use AsyncClient in coroutines")

    @property
    def last_index(self) -> int:
        """The newest log index of which an answer told this client; see `AsyncClient`."""
        return self._client.last_index

    new_id = _direct(AsyncClient.new_id)
    new_task = _direct(AsyncClient.new_task)
    enqueue = _blocking(AsyncClient.enqueue)
    enqueue_many = _blocking(AsyncClient.enqueue_many)
    enqueue_parts = _blocking(AsyncClient.enqueue_parts)
    prepare = _blocking(AsyncClient.prepare)
    confirm = _blocking(AsyncClient.confirm)
    confirm_many = _blocking(AsyncClient.confirm_many)
    publish = _blocking(AsyncClient.publish)
    bind = _blocking(AsyncClient.bind)
    put_binding = _blocking(AsyncClient.put_binding)
    unbind = _blocking(AsyncClient.unbind)
    bindings = _blocking(AsyncClient.bindings)
    set_value = _blocking(AsyncClient.set_value)
    add_to_value = _blocking(AsyncClient.add_to_value)
    delete_values = _blocking(AsyncClient.delete_values)
    values = _blocking(AsyncClient.values)
    lease = _blocking(AsyncClient.lease)
    announce_worker = _blocking(AsyncClient.announce_worker)
    ack = _blocking(AsyncClient.ack)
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
    retry = _blocking(AsyncClient.retry)
    cancel_where = _blocking(AsyncClient.cancel_where)
    purge = _blocking(AsyncClient.purge)
    redrive = _blocking(AsyncClient.redrive)
    discard = _blocking(AsyncClient.discard)
    move = _blocking(AsyncClient.move)
    task = _blocking(AsyncClient.task)
    result = _blocking(AsyncClient.result)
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
        """Iterate over all tasks that match, in the order of their enqueue; see `AsyncClient`."""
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

    events = _followed(AsyncClient.events)
    task_names = _blocking(AsyncClient.task_names)
    workers = _blocking(AsyncClient.workers)
    queue = _blocking(AsyncClient.queue)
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
    set_quota = _blocking(AsyncClient.set_quota)
    set_schedule = _blocking(AsyncClient.set_schedule)
    put_schedule = _blocking(AsyncClient.put_schedule)
    pause_schedule = _blocking(AsyncClient.pause_schedule)
    resume_schedule = _blocking(AsyncClient.resume_schedule)
    delete_schedule = _blocking(AsyncClient.delete_schedule)
    cluster = _blocking(AsyncClient.cluster)
    add_member = _blocking(AsyncClient.add_member)
    remove_member = _blocking(AsyncClient.remove_member)
    transfer_leadership = _blocking(AsyncClient.transfer_leadership)
    reset_time = _blocking(AsyncClient.reset_time)
    member = _blocking(AsyncClient.member)
    changes = _blocking(AsyncClient.changes)


_open_clients: Final[weakref.WeakSet[Client]] = weakref.WeakSet()


def _after_fork() -> None:
    for client in list(_open_clients):
        client._leave_to_parent()  # pyright: ignore[reportPrivateUsage]  # Its own module.


os.register_at_fork(after_in_child=_after_fork)
