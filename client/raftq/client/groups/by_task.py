"""Sends a call about particular tasks to the groups that their ids or fencing tokens name."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import groupby
from typing import Any, Final, TypeVar, cast
from uuid import UUID

from msgspec import structs

from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.transport.fail_fast import FULL, WaitingWhenFull
from raftq.protocol.calls import Call, ResumesCall, TaskCall
from raftq.protocol.commands import (
    Cancel,
    Confirm,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    StepCommand,
)
from raftq.protocol.errors import (
    CommitTimeout,
    ErrorReason,
    ForgottenTask,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    RequestError,
    UnavailableError,
    UnknownTask,
)
from raftq.protocol.fields import Consistency
from raftq.protocol.groups import GroupsCall, GroupState
from raftq.protocol.history import Erase, MarkSecrets, ReportAttempts
from raftq.protocol.operations import OPERATIONS, TASK_ID_FIELD, Routing, calls_with
from raftq.protocol.options import NewTask
from raftq.protocol.placement import HOME, home_option, spread_group, token_group
from raftq.protocol.replies import Done, Enqueued, Settled, SettledTask, TaskStatus

T = TypeVar("T")
Handler = Callable[[Directory, Any, float], Awaitable[object]]

SEQUENCE_BITS: Final = 47
"""A task's sequence number, which is also a page cursor, has its group's number above these."""
_SHORT_SECONDS: Final = 2.0
"""The time limit for asking a group that probably does not have the task."""
_GONE: Final = "which is retired and no longer running"
_BY_TASK: Final = calls_with(Routing.TASK)
_BY_TASKS: Final = calls_with(Routing.TASKS)
_BY_NEW_TASKS: Final = calls_with(Routing.NEW_TASKS)
_BY_TOKEN: Final = calls_with(Routing.TOKEN)
_BY_TOKENS: Final = calls_with(Routing.TOKENS)


def names_extra_group(call: Any) -> bool:
    """Return whether a call has an id or a token of an extra group."""
    kind: type = call.__class__
    if kind in _BY_TOKENS:
        return any([token_group(item.token) for item in call.items])
    if kind in _BY_NEW_TASKS:
        return any([spread_group(task.id) for _, task in _new_tasks(call)])
    if kind in _BY_TASKS:
        return any(map(spread_group, call.ids))
    if kind is ResumesCall:
        return any(map(spread_group, call.task_ids))
    if kind in _BY_TOKEN:
        return token_group(call.token) != HOME
    return kind in _BY_TASK and bool(spread_group(getattr(call, TASK_ID_FIELD[kind])))


def localized(reply: T, group: RaftGroup) -> T:
    """Return an extra group's reply without its log index, which means nothing to other groups."""
    if group.number == HOME:
        return reply
    changed: object = reply
    if isinstance(reply, TaskStatus):
        sequence = reply.sequence and group.number << SEQUENCE_BITS | reply.sequence
        changed = structs.replace(reply, applied_index=0, sequence=sequence)
    elif isinstance(reply, Enqueued | Settled | Done):
        changed = structs.replace(reply, index=0)
    return cast(T, changed)


async def from_all(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run calls concurrently until all have ended, and raise the first one's error, if any.

    An `UnavailableError` states that nothing happened, so an unknown outcome takes its place.
    """
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, UnavailableError):
            raise next((other for other in outcomes if isinstance(other, OutcomeUnknown)), outcome)
        if isinstance(outcome, BaseException):
            raise outcome
    return cast(list[T], outcomes)


async def group_of(directory: Directory, number: int | None, timeout: float) -> RaftGroup:
    """Return the group with a number from an id or a token, or home if there is no such group."""
    return await directory.find(number or HOME, timeout) or directory.home


async def _one_task(directory: Directory, call: Any, timeout: float) -> object:
    """Send a call to the group that its id names, and then home if the task is there instead."""
    task_id: bytes = getattr(call, TASK_ID_FIELD[type(call)])
    group = await group_of(directory, spread_group(task_id), timeout)
    sent = call
    if getattr(call, "min_index", 0) or getattr(call, "consistency", None) is Consistency.STALE:
        # The caller's log index is the home group's, so only the leader can be trusted here.
        without_index = {"min_index": 0} if hasattr(call, "min_index") else {}
        sent = structs.replace(call, consistency=Consistency.LINEARIZABLE, **without_index)
    try:
        if await _is_gone(group, timeout):
            raise ForgottenTask(f"task {UUID(bytes=task_id)} was in group {group.number}, {_GONE}")
        # An erasure succeeds even in a group that does not have the task.
        is_missing = type(call) is Erase and not await _has_task(group, task_id, timeout)
        is_at_home = is_missing and await _is_at_home(directory, group, task_id, timeout)
        reply = await group.call(call if group is directory.home else sent, timeout)
    except UnknownTask as error:
        was_there = isinstance(error, ForgottenTask)
        if not await _is_at_home(directory, group, task_id, timeout, was_there):
            raise
        return await directory.home.call(call, timeout)
    is_unknown = isinstance(reply, Settled) and reply.items[0].error_code == UnknownTask.code
    if is_at_home or (is_unknown and await _is_at_home(directory, group, task_id, timeout)):
        return await directory.home.call(call, timeout)
    return localized(reply, group)


async def _has_task(group: RaftGroup, task_id: bytes, timeout: float) -> bool:
    """Return whether a task belongs to a group, even if it has been evicted from memory."""
    try:
        await group.call(TaskCall(task_id), timeout)
    except RequestError as error:
        return isinstance(error, ForgottenTask)
    return True


async def _is_gone(group: RaftGroup, timeout: float) -> bool:
    """Return whether a group is retired and does not answer, so that a retry would be useless."""
    if group.state is not GroupState.RETIRED:
        return False
    try:
        await group.call(GroupsCall(), min(timeout, _SHORT_SECONDS))
    except UnavailableError:
        return True
    return False


async def _is_at_home(
    directory: Directory, asked: RaftGroup, task_id: bytes, timeout: float, was_there: bool = False
) -> bool:
    """Return whether the home group has a task whose id only looks like that of another group.

    Raises:
        UnavailableError: The home group is down, and the task is not known to have been in `asked`.
    """
    if asked is directory.home:
        return False
    if not was_there:
        return await _has_task(directory.home, task_id, timeout)
    with suppress(UnavailableError):
        return await _has_task(directory.home, task_id, min(timeout, _SHORT_SECONDS))
    return False


async def _by_token(
    directory: Directory, call: StepCommand | MarkSecrets, timeout: float
) -> object:
    group = await group_of(directory, token_group(call.token), timeout)
    if await _is_gone(group, timeout):
        raise LeaseLost(f"the lease was granted by group {group.number}, {_GONE}")
    return await group.call(call, timeout)


async def _split(
    directory: Directory,
    numbers: Sequence[int],
    timeout: float,
    part: Callable[[list[int]], Call],
    is_home_first: bool = True,
    gone_code: str = "",
) -> tuple[list[Any], int]:
    """Send each group a call with its items. Return their results in order, and the home index.

    By default the home group goes first, because it is the one that rejects calls for their keys.
    With `gone_code`, that error is the result of the items of a retired group that is not running.
    """
    groups = {number: await group_of(directory, number, timeout) for number in sorted(set(numbers))}
    places: dict[RaftGroup, list[int]] = {}
    for place, number in enumerate(numbers):
        places.setdefault(groups[number], []).append(place)
    results: list[Any] = [None] * len(numbers)
    indexes: dict[int, int] = {}

    async def send(group: RaftGroup) -> None:
        if gone_code and await _is_gone(group, timeout):
            for place in places[group]:
                results[place] = SettledTask(None, gone_code)
            return
        try:
            reply: Any = await group.call(part(places[group]), timeout)
        except FULL:  # The caller may get an error that no longer shows this.
            group.full_at = directory.now()
            raise
        indexes[group.number] = reply.index
        group_results = getattr(reply, "tasks", None) or getattr(reply, "items", ())
        for place, result in zip(places[group], group_results, strict=False):
            results[place] = result

    others = [group for group in places if not (is_home_first and group is directory.home)]
    try:
        if len(others) < len(places):
            await send(directory.home)
        await (send(others[0]) if len(others) == 1 else from_all(map(send, others)))
    except UnavailableError as error:
        if not indexes:
            raise
        raise _partly_done(error) from None
    return results, indexes.get(HOME, 0)


def _partly_done(error: UnavailableError) -> CommitTimeout:
    text = f"other groups have done their parts; repeat the call to finish it ({error})"
    return CommitTimeout(text, **error.facts)


async def _by_tokens(directory: Directory, call: Any, timeout: float) -> object:
    def part(places: list[int]) -> Call:
        return cast(Call, structs.replace(call, items=[call.items[at] for at in places]))

    numbers = [token_group(item.token) for item in call.items]
    items, index = await _split(
        directory, numbers, timeout, part, is_home_first=False, gone_code=LeaseLost.code
    )
    return Done(True, index) if isinstance(call, ReportAttempts) else Settled(items, index)


async def _by_ids(directory: Directory, call: Cancel | Confirm, timeout: float) -> object:
    def part(places: list[int]) -> Call:
        return type(call)([call.ids[at] for at in places])

    numbers = [spread_group(task_id) or HOME for task_id in call.ids]
    items, index = await _split(directory, numbers, timeout, part, gone_code=ForgottenTask.code)
    unknown = [at for at, item in enumerate(items) if item.error_code == UnknownTask.code]
    try:
        for at in unknown:
            asked = await group_of(directory, numbers[at], timeout)
            if await _is_at_home(directory, asked, call.ids[at], timeout):
                (items[at],) = cast(Settled, await directory.home.call(part([at]), timeout)).items
    except UnavailableError as error:
        if all(item.error_code for item in items):
            raise
        raise _partly_done(error) from None
    return Settled(items, index)


def _new_tasks(call: Enqueue | EnqueueParts) -> list[tuple[str, NewTask]]:
    parts = [call] if isinstance(call, Enqueue) else call.parts
    return [(part.queue, task) for part in parts for task in part.tasks]


async def _enqueue(directory: Directory, call: Enqueue | EnqueueParts, timeout: float) -> object:
    tasks = _new_tasks(call)

    def part(places: list[int]) -> Call:
        if len(places) == len(tasks):
            return call
        runs = groupby([tasks[at] for at in places], key=lambda pair: pair[0])
        kind = EnqueueParts if isinstance(call, Enqueue) else type(call)
        return kind([EnqueuePart(queue, [task for _, task in run]) for queue, run in runs])

    def group_number(queue: str, task: NewTask) -> int:
        if queue not in directory.home.queues or home_option(task.options):
            return HOME
        return spread_group(task.id) or HOME

    async def send() -> Enqueued:
        numbers = [group_number(queue, task) for queue, task in tasks]
        # A call that spans groups cannot move, and must not stop halfway while it has time left.
        with WaitingWhenFull(math.inf) if len(set(numbers)) > 1 else nullcontext():
            return Enqueued(*await _split(directory, numbers, timeout, part))

    if directory.home.view is None:
        await directory.refresh(timeout)
    try:
        return await send()
    except InvalidRequest as error:
        if not error.has_reason(ErrorReason.OTHER_GROUP):
            raise
    await directory.refresh(timeout)  # The queue was spread after this client read the table.
    return await send()


_HANDLER_OF: Final[Mapping[Routing, Handler]] = {
    Routing.TASK: _one_task,
    Routing.TASKS: _by_ids,
    Routing.NEW_TASKS: _enqueue,
    Routing.TOKEN: _by_token,
    Routing.TOKENS: _by_tokens,
}
HANDLERS: Final[Mapping[type, Handler]] = {
    row.call: _HANDLER_OF[row.routing]
    for row in OPERATIONS
    if row.routing not in (Routing.HOME, Routing.ALL)
}
