"""What all client methods share: sending a call with a deadline and returning a typed reply."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeVar

from raftq.client.arguments.ids import AnyId, task_ids
from raftq.client.arguments.times import Duration, seconds
from raftq.client.groups.by_task import names_extra_group
from raftq.client.groups.directory import Directory
from raftq.client.groups.routing import is_routed, route
from raftq.client.transport.fail_fast import may_fail_fast
from raftq.client.transport.retries import CallTransport
from raftq.client.transport.task_ids import TaskIds
from raftq.common.asyncio_internals import running_loop
from raftq.protocol import limits
from raftq.protocol.calls import Call, ClusterCall
from raftq.protocol.commands import Cancel, Confirm
from raftq.protocol.errors import (
    ErrorReason,
    OutcomeUnknown,
    RequestError,
    UnavailableError,
    UnknownMethod,
    error_from_code,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Done, Enqueued, Reply, Settled, SettledTask, Swept, TaskStatus
from raftq.protocol.topics import Published
from raftq.protocol.upgrades import nodes_too_old
from raftq.protocol.values import Sum

R = TypeVar("R", bound=Reply)
Router = Callable[[Directory, Call, float, object | None], Coroutine[Any, Any, object]]
_WRITE_REPLIES: Final = frozenset({Enqueued, Settled, Done, Swept, Published, Sum})
_REDIRECTS: Final = (ErrorReason.OTHER_GROUP, ErrorReason.NEEDS_ALL_GROUPS)
_FALLBACK_SECONDS: Final = 30.0
"""How long an older kind of call is used after a node has rejected the newer one as unknown."""
_ITEM_ERRORS = {
    "lease_lost": "the lease has ended or was never granted; this worker no longer owns the task",
    "cancelled": "the task was cancelled while it ran; stop it, because its result is rejected",
    "unknown_task": "there is no such task",
    "forgotten_task": "the task has finished and its outcome has expired; see result_ttl",
    "not_ready": "the task, or a follow-up's parent, may be in an unavailable history; try again",
    "outcome_unknown": "the lease has ended, and the cluster no longer knows how",
    "key_taken": "another unfinished task has the unique key of a follow-up",
    "invalid_request": "cannot enqueue the follow-ups: too many, too late, or an unknown parent",
}


def loop_time() -> float:
    """Return the running event loop's time, which may be simulated, or else the system's."""
    loop = running_loop()
    return time.monotonic() if loop is None else loop.time()


class ClientBase:
    def _initialize(self, directory: Directory, timeout: Duration, ids: TaskIds) -> None:
        self._directory = directory
        """The Raft groups that this client knows. This is internal."""
        self._home = directory.home.endpoints
        self._transport = directory.home.transport
        self._timeout = seconds(timeout)
        self._ids = ids
        self._newest_index: dict[int, int] = {}
        """The highest log index that each thread has seen. Thread ids are reused."""
        self._thread_id: Callable[[], int] = threading.get_ident
        self._unknown_until: dict[type[Call], float] = {}
        self._requeues: set[asyncio.Task[None]] = set()
        """These requeue the leases of cancelled lease calls."""
        self._route: Router = route

    def _use_transport(self, transport: CallTransport, router: Router) -> None:
        """Redirect a copy of a client, which any thread may use, but only one at a time."""
        self._transport, self._route, self._thread_id = transport, router, int

    def new_id(self) -> bytes:
        """Return the 16 bytes of a new UUIDv7 that is greater than all earlier ones.
        Thread-safe."""
        return self._ids.new()

    @property
    def last_index(self) -> int:
        """The highest log index in any reply that this client has received.

        Pass it as `min_index` to a stale read, even in another program. Any node can then serve the
        read, and it reflects everything that this client has written or read.
        """
        return max(self._newest_index.values(), default=0)

    def _seconds(self, timeout: Duration | None) -> float:
        return self._timeout if timeout is None else seconds(timeout)

    async def _call(self, call: Call, kind: type[R], timeout: Duration | None) -> R:
        limit = self._timeout if timeout is None else seconds(timeout)
        # Until the home group reports other groups, every call goes to it alone. A call during
        # which that happens is then routed too.
        directory = self._directory
        reply: Any = None
        is_early = not self._home.has_answered and not directory.has_groups
        if is_early and names_extra_group(call):
            limit = await self._discover_groups(call, limit)
        if not (directory.has_groups and is_routed(call)):
            try:
                reply = await self._transport.call(call, limit)
            except RequestError as error:
                if error.has_reason(ErrorReason.NO_DEBOUNCING):
                    raise nodes_too_old("debouncing") from None
                if not self._may_need_groups(call, error):
                    raise
            except (UnavailableError, OutcomeUnknown) as error:
                raise directory.home.named(error) from error.__cause__
        if directory.has_groups and is_routed(call):
            reply = await self._route(directory, call, limit, reply)
        typed_reply: R = reply
        if type(reply) in _WRITE_REPLIES:
            index = reply.index
        elif type(reply) is TaskStatus:
            index = reply.applied_index
        else:
            return typed_reply
        thread = self._thread_id()
        if index > self._newest_index.get(thread, 0):
            self._newest_index[thread] = index
        return typed_reply

    async def _call_if_known(self, call: Call, kind: type[R], timeout: Duration | None) -> R | None:
        """Return the reply, or None if the nodes are too old for this kind of call."""
        if type(call) in self._unknown_until and loop_time() < self._unknown_until[type(call)]:
            return None
        try:
            return await self._call(call, kind, timeout)
        except RequestError as error:
            if not is_unknown_call(error):
                raise
            self._unknown_until[type(call)] = loop_time() + _FALLBACK_SECONDS
            return None

    async def _discover_groups(self, call: Call, timeout: float) -> float:
        """Ask any node of the home group whether other groups exist. Return the time left to call.

        A call for another group would otherwise wait for the home group's leader. If no node
        answers, this raises only if `call` may fail fast. At least half of `timeout` is returned.
        """
        began_at, fails_fast = loop_time(), may_fail_fast(call)
        self._home.expects_groups = True
        try:
            await self._directory.home.call(ClusterCall(), timeout if fails_fast else timeout / 2)
        except UnavailableError:
            if fails_fast:
                raise
        return max(timeout - (loop_time() - began_at), timeout / 2)

    def _may_need_groups(self, call: Call, error: RequestError) -> bool:
        """Return whether another group may be able to execute what the home group rejected."""
        is_redirect = error.facts.get("reason") in _REDIRECTS
        if is_redirect and self._home.seeds:  # A client of a single group has no seeds.
            self._home.has_groups = True
        return self._home.has_groups and is_routed(call)

    async def _control(
        self,
        kind: type[Cancel] | type[Confirm],
        ids: Sequence[AnyId],
        timeout: Duration | None,
    ) -> list[SettledTask]:
        """Apply a command to any number of tasks, in batches of the maximum size."""
        settled: list[SettledTask] = []
        all_ids = task_ids(ids)
        for at in range(0, len(all_ids), limits.TASKS_PER_CONTROL_MAX):
            some = all_ids[at : at + limits.TASKS_PER_CONTROL_MAX]
            settled += (await self._call(kind(some), Settled, timeout)).items
        return settled


def is_unknown_call(error: RequestError) -> bool:
    """Return whether the node, or the leader behind it, is too old to know this kind of call."""
    return isinstance(error, UnknownMethod) or error.has_reason(ErrorReason.UNKNOWN_CALL)


@contextmanager
def needing_new_nodes(feature: str) -> Generator[None]:
    """Raise Conflict if the nodes do not know the call that the block makes."""
    try:
        yield
    except RequestError as error:
        if is_unknown_call(error):
            raise nodes_too_old(feature) from None
        raise


def single(items: Sequence[SettledTask]) -> TaskState:
    """Return the state of the only item, or raise its error."""
    item = items[0]
    if item.state is None or item.error_code:
        code, state = item.error_code, item.state
        default = item.error_message or f"the task is {state}, so this operation is not allowed"
        text = _ITEM_ERRORS.get(code, default)
        raise error_from_code(code, text, {} if state is None else {"state": str(state)})
    return item.state
