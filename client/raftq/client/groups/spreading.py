"""Sends new spread tasks to a group, and gives up early on a group that is down or full.

The caller may then make new ids for another group, but only if this one has certainly created
nothing. After an unknown outcome, the tasks stay with their group, so that none exists twice.
"""

import math
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, TypeVar

from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.transport.fail_fast import FULL, WaitingWhenFull, is_outage, resending
from raftq.protocol.errors import (
    Conflict,
    ErrorReason,
    OutcomeUnknown,
    RaftqError,
    UnavailableError,
)
from raftq.protocol.placement import HOME
from raftq.protocol.replies import EnqueuedTask

T = TypeVar("T")
_Send = Callable[[float | None], Awaitable[list[EnqueuedTask]]]
_SKIPS_MAX: Final = 7
"""The number of groups that one call skips because they are down or closed."""
_FIRST_TRY_SECONDS: Final = 2.0
"""This is longer than an election, and the most that a call waits for a group that is down."""
_FULL_WAIT_SECONDS: Final = 1.0
"""How long a call waits in one group while all are full, before it tries the others again."""


def can_always_move() -> bool:
    return True


class SpreadEnqueue:
    """One enqueue call, which may try several groups.

    Args:
        queues: The queues of its tasks.
        skips_outages: Whether it leaves a group that is down. This needs unseen ids.
    """

    __slots__ = ("_full_until", "_skips", "_too_late", "queues", "skips_outages")

    def __init__(self, queues: Collection[str], *, skips_outages: bool) -> None:
        self.queues = queues
        self.skips_outages = skips_outages
        self._skips = 0
        self._full_until = math.inf
        """When it stops looking for a group with capacity."""
        self._too_late: tuple[RaftGroup, ...] = ()
        """The full groups that have asked for a longer wait than that."""

    async def send_to(
        self,
        directory: Directory,
        group: RaftGroup,
        send: _Send,
        timeout: float,
        may_move: Callable[[], bool] = can_always_move,
    ) -> list[EnqueuedTask] | None:
        """Send tasks whose ids name `group`. None means to send them to another group with new ids.

        Args:
            send: Takes a timeout, or None for the caller's own.
            timeout: The caller's timeout.
            may_move: Called before the tasks leave a full or closed group, which it can forbid.
        """
        if not directory.has_groups:
            return await self.send_home(directory, partial(send, None), may_move)
        began_at = directory.now()
        try:
            with WaitingWhenFull(0.0):
                return await self._try(directory, group, send, may_move)
        except FULL as error:
            rejection = error
        self._full_until = min(self._full_until, began_at + timeout)
        if len(directory.all) == 1:  # The groups have been announced, but not read yet.
            await directory.learn_groups(timeout)
        has_waited = False
        while (now := directory.now()) < self._full_until:
            others = [x for x in self._other_groups(directory, group) if x not in self._too_late]
            if any(has_waited or not other.is_full(now) for other in others) and may_move():
                return None
            if has_waited and group in self._too_late:
                break
            try:
                with WaitingWhenFull(_FULL_WAIT_SECONDS):
                    return await self._try(directory, group, send, may_move, self._full_until - now)
            except FULL as error:
                rejection, has_waited = error, True
                if directory.now() < now + _FULL_WAIT_SECONDS:
                    self._too_late += (group,)
        raise rejection

    async def send_home(
        self,
        directory: Directory,
        send: Callable[[], Awaitable[T]],
        may_move: Callable[[], bool],
    ) -> T | None:
        """Send tasks while no other group is known. This may run without an event loop.

        None means that the home group is full, and has announced other groups during the call.
        """
        try:
            with WaitingWhenFull(math.inf if directory.is_bound else 0.0):
                return await send()
        except FULL as error:
            if not directory.has_groups:
                raise
            _record_failure(directory, error)
        return None if may_move() else await send()

    def _other_groups(self, directory: Directory, group: RaftGroup) -> list[RaftGroup]:
        return [other for other in directory.candidates(self.queues) if other is not group]

    async def _try(
        self,
        directory: Directory,
        group: RaftGroup,
        send: _Send,
        may_move: Callable[[], bool],
        timeout: float | None = None,
    ) -> list[EnqueuedTask] | None:
        """Send the tasks once, and record what that shows about the group.

        A `timeout` is the time left to wait in a group that has just responded.
        """
        directory.keep_fresh()
        directory.renew_assignment()
        has_skips_left = self._skips < _SKIPS_MAX
        may_skip = self.skips_outages and has_skips_left
        is_impatient = may_skip and timeout is None and self._other_groups(directory, group)
        call = object()
        began_at = group.calls[call] = directory.now()
        try:
            tasks = await (
                _send_impatiently(directory, group, send) if is_impatient else send(timeout)
            )
        except Conflict as error:
            if not error.has_reason(ErrorReason.GROUP_CLOSED):
                raise
            directory.failed(group)
            if not (may_skip or (has_skips_left and may_move())):
                raise
            tasks = None
        except (UnavailableError, OutcomeUnknown) as error:
            _record_failure(directory, error)
            raise
        finally:
            del group.calls[call]
        if tasks is None:
            self._skips += 1
        else:
            group.full_at = -math.inf
            group.latency.record(directory.now() - began_at)
        return tasks


def _record_failure(directory: Directory, error: RaftqError) -> None:
    """Avoid the group that an error names. Drafts with final ids may have gone to several."""
    number = error.facts.get("group", HOME)
    if isinstance(number, int) and (group := directory.known(number)) is not None:
        if is_outage(error) and not group.is_full(directory.now()):
            directory.failed(group)
        else:
            group.full_at = directory.now()


async def _send_impatiently(
    directory: Directory, group: RaftGroup, send: _Send
) -> list[EnqueuedTask] | None:
    try:
        return await send(_FIRST_TRY_SECONDS)
    except FULL:
        raise
    except UnavailableError:
        directory.failed(group)
        return None
    except OutcomeUnknown as unknown:
        directory.failed(group)
        try:
            with resending():
                tasks = await send(None)
        except UnavailableError, Conflict:
            raise unknown from None
    return [EnqueuedTask(task.id, task.state, True) for task in tasks]
