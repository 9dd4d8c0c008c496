"""Places the tasks of an App's spread queues in Raft groups, and rejects what needs the home group.

The rules depend only on the program, never on the number of groups or on where a task lands. A
program that works with one group therefore works with ten.
"""

from collections.abc import (
    Callable,
    Collection,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast
from uuid import UUID

from raftq.app.errors import InvalidTask
from raftq.app.jobs.connections import ClusterAccess
from raftq.app.jobs.run_control import current_run
from raftq.app.tasks.options import Policy
from raftq.client.arguments.error_messages import checked_name
from raftq.client.async_client import AsyncClient
from raftq.client.direct_calls import Inline
from raftq.client.groups import shared_views
from raftq.client.groups.directory import Directory
from raftq.client.groups.spreading import ATTEMPTS_MAX, send_to
from raftq.client.transport.task_ids import moved_to
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import NewTask
from raftq.protocol.placement import HOME, home_option, spread_group, token_group
from raftq.protocol.replies import EnqueuedTask

J = TypeVar("J")
J_co = TypeVar("J_co", covariant=True)

NOT_SPREAD: Final = -1
"""The placement of a workflow that has a task which is not spread. It gets ordinary ids."""
_FAR_MS: Final = 60 * limits.MINUTE_MS
"""A task with a longer delay waits in the home group, so that other groups can be drained."""
_KEEP_AT_HOME: Final = "keep the task in the home group with spread=False"
_placement: Final[ContextVar[int | None]] = ContextVar("raftq_placement", default=None)


class Sendable(Protocol[J_co]):
    """The part of `DraftBatch` that is needed here."""

    async def send_tasks(
        self, client: AsyncClient, timeout: float | None = None
    ) -> list[EnqueuedTask]: ...

    def outcome_of(self, made: Sequence[EnqueuedTask]) -> J_co: ...


@contextmanager
def placed(group: int) -> Generator[None]:
    """Make the ids of the spread tasks that are drafted in this block name one group."""
    before = _placement.set(group)
    try:
        yield
    finally:
        _placement.reset(before)


def running_group() -> int | None:
    """Return the group of the task that is running, if one is."""
    run = current_run.get()
    return None if run is None else token_group(run.token)


def placed_id(new_id: bytes) -> bytes:
    """Return a new id for a spread task of the workflow that is being drafted."""
    group = _placement.get()
    return new_id if group is None or group == NOT_SPREAD else moved_to(new_id, group)


def is_far(policy: Policy) -> bool:
    return policy.delay_ms > _FAR_MS or policy.not_before_ms > 0


def spread_queues(given: object) -> frozenset[str]:
    """Return the names in `App(spread=…)`, or raise InvalidRequest."""
    if isinstance(given, Mapping | bytes) or not isinstance(given, Iterable):
        raise InvalidRequest(f"spread is {given!r}; expected a list of queue names")
    listed = [given] if isinstance(given, str) else cast(Iterable[object], given)
    names = frozenset(checked_name("a spread queue", each) for each in listed)
    if len(names) > limits.SPREAD_QUEUES_MAX:
        raise InvalidRequest(f"at most {limits.SPREAD_QUEUES_MAX} queues can be spread")
    return names


class Spreading:
    """The spread queues of one App."""

    def __init__(
        self,
        queues: Iterable[str],
        access: Callable[[], ClusterAccess],
        new_client: Callable[[], AsyncClient],
    ) -> None:
        self.queues: Final = frozenset(queues)
        self._access = access
        self._new_client = new_client
        self._directory: Directory | None = None
        """That of the client that was used last."""

    # ------------------------------------------------------------ rules

    def covers(self, policy: Policy) -> bool:
        return policy.may_spread and policy.queue in self.queues

    def check_task(self, name: str, policy: Policy, has_limit: bool) -> None:
        """Raise InvalidTask if a task is declared on a spread queue but needs the home group."""
        try:
            self.check(name, policy, "concurrency or rate" if has_limit else None)
        except InvalidRequest as error:
            raise InvalidTask(error.message) from None

    def check(self, name: str, policy: Policy, feature: str | None = None) -> None:
        """Raise InvalidRequest if a call needs the home group, or waits for a spread task."""
        for parent in policy.parents:
            if spread_group(parent) is not None:
                raise InvalidRequest(
                    f"task {name!r} depends on the spread task {UUID(bytes=parent)}, which may be "
                    "in any group; enqueue both as one chain, or the parent with spread=False"
                )
        if self.covers(policy) and (feature := feature or _home_feature(policy)):
            raise InvalidRequest(
                f"task {name!r} is on the spread queue {policy.queue!r}, but {feature} works only "
                f"within one group; use another queue, or {_KEEP_AT_HOME}"
            )

    def is_spread(self, task_id: bytes, queue: str, token: int) -> bool:
        """Return whether a leased task was enqueued as a spread task."""
        return bool(token_group(token)) or (queue in self.queues and spread_group(task_id) == HOME)

    def check_follow_up(self, parent: str, queue: str, task: NewTask, group: int) -> None:
        """Raise InvalidRequest unless a spread task in `group` can enqueue `task` atomically."""
        if spread_group(task.id) != group:
            raise InvalidRequest(
                f"task {parent!r} is spread, so its follow-ups and children must be spread too, "
                f"but one on queue {queue!r} is not, or was drafted outside this task; call its "
                f"enqueue() instead, or {_KEEP_AT_HOME}"
            )

    # ------------------------------------------------------------ placing

    def new_id(self, plain_id: bytes, policy: Policy) -> bytes:
        """Return the id for a new task that `covers` accepts."""
        if _placement.get() is not None:
            return placed_id(plain_id)
        # A draft that a task makes may become its follow-up, which must be in its group.
        if (group := running_group()) is None:
            group = HOME if is_far(policy) else self._choose([policy.queue], 0)
        return moved_to(plain_id, group)

    def _choose(self, queues: Collection[str], tasks: int) -> int:
        directory = self._directory
        is_unused = directory is None or directory.home.transport.is_closed
        if is_unused and not shared_views.is_empty() and self._access().is_live:
            # This client never connects. It only reads what the other clients have learned.
            directory = self._directory = self._new_client()._directory
        if directory is None or not directory.has_groups or not self._access().is_live:
            return HOME
        return directory.choose(queues, tasks).number

    def enqueue(
        self, queues: Sequence[str], plan: Callable[[], Sendable[J]], at_home: bool = False
    ) -> J:
        """Draft and send spread tasks, and draft them again if their group takes none."""
        for send in self._attempts(queues, plan, at_home):
            is_alone = self._directory is None or not self._directory.has_groups
            is_inline = is_alone and len(queues) == 1
            call = Inline(partial(send, has_loop=False)) if is_inline else send
            if sent := self._access().run(call):
                return sent[0]
        raise AssertionError("the last attempt is never skipped")

    async def aenqueue(
        self, queues: Sequence[str], plan: Callable[[], Sendable[J]], at_home: bool = False
    ) -> J:
        client = await self._access().client()
        self._directory = client._directory
        for send in self._attempts(queues, plan, at_home):
            if sent := await send(client):
                return sent[0]
        raise AssertionError("the last attempt is never skipped")

    def _attempts(
        self, queues: Sequence[str], plan: Callable[[], Sendable[J]], at_home: bool
    ) -> Iterator[Callable[..., Coroutine[Any, Any, list[J]]]]:
        for attempt in range(1, ATTEMPTS_MAX + 1):
            group = HOME if at_home else self._choose(set(queues), len(queues))
            with placed(group):
                batch = plan()
            may_skip = not at_home and attempt < ATTEMPTS_MAX
            yield partial(self.send, batch, set(queues), group, may_skip)

    async def send(
        self,
        batch: Sendable[J],
        queues: Collection[str],
        number: int,
        may_skip: bool,
        client: AsyncClient,
        *,
        has_loop: bool = True,
    ) -> list[J]:
        """Return a list with the outcome, or an empty one if another group must be tried.

        A call on the caller's thread has no event loop, even if a group has just been announced.
        """
        self._directory = directory = client._directory
        made: list[EnqueuedTask] | None
        if has_loop and directory.has_groups and (group := directory.known(number)) is not None:
            sending = partial(batch.send_tasks, client)
            made = await send_to(directory, group, queues, sending, may_skip)
        else:
            made = await batch.send_tasks(client)
        return [] if made is None else [batch.outcome_of(made)]

    def group_for(self, client: AsyncClient, queues: Collection[str], tasks: int) -> int:
        self._directory = client._directory
        return self._choose(queues, tasks)


def _home_feature(policy: Policy) -> str | None:
    computed = [name for name in policy.keys if name != "fair_key"]
    others = {
        "debounce": policy.debouncing,
        "depends_on": policy.parents,
        "confirm_within": policy.check_queue,
    }
    named = [*computed, *(name for name, value in others.items() if value)]
    return named[0] if named else home_option(policy.fixed)
