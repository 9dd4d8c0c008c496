"""Wait for tasks to finish.

Each task is long-polled, so its outcome arrives as soon as it exists. With many tasks, only a
window of them is polled at a time, and each only briefly, because the tasks outside the window may
have finished long ago. A debounced call that was replaced gets the outcome of its replacement.
"""

import asyncio
import math
from collections import deque
from collections.abc import Iterable
from typing import Final, TypeAlias
from uuid import UUID

from raftq.app.errors import ResultTimeout
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.timeout_reasons import Situation, explain
from raftq.client.arguments.times import Duration, seconds
from raftq.client.async_client import AsyncClient
from raftq.client.transport.clock import monotonic
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import UnavailableError, UnknownTask
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import TaskStatus

TaskOutcome: TypeAlias = TaskStatus | UnknownTask
"""A finished task's status, or the error for a task that the cluster does not know."""
_WINDOW: Final = 50
"""The initial number of concurrent polls. A poll is cheapest for the node if the task has already
finished, which is likely behind a small window when tasks finish in order."""
_WINDOW_MAX: Final = 800
"""The limit to which the window grows while polls return unfinished tasks."""
WAIT_SECONDS: Final = 20.0
"""How long a poll waits at the node if all tasks fit into the window."""
_SHORT_WAIT_SECONDS: Final = 1.0
"""How long a poll waits if other tasks are queued for the window."""
PAUSE_SECONDS: Final = 0.1
"""The delay after a poll that failed or returned early, which prevents a busy loop."""
CALL_SECONDS_MIN: Final = 1.0
"""The minimum request timeout, so that even a wait of zero seconds gets a reply."""
CALL_SECONDS_MAX: Final = 10.0


def wait_seconds(access: Connections, timeout: Duration | None) -> float:
    """Return the timeout in seconds. It is 0 in testing mode, where waiting cannot help."""
    if not access.is_live:
        return 0.0
    return math.inf if timeout is None else seconds(timeout)


def time_left(deadline: float, at_most: float) -> float:
    return min(max(deadline - monotonic(), 0.0), at_most)


class OutcomeWaiter:
    """Waits up to `timeout` (None is unlimited) for tasks. The caller must `close` it."""

    def __init__(self, access: Connections, ids: Iterable[bytes], timeout: Duration | None) -> None:
        self._access: Final = access
        self._next: Final = deque(dict.fromkeys(ids))
        """The tasks to poll, least recently polled first."""
        self._polls: Final[dict[asyncio.Task[_Answer], bytes]] = {}
        self._window = _WINDOW
        self._answered: list[asyncio.Task[_Answer]] = []
        self._is_answered: asyncio.Event
        """`_enter_loop` creates it for each event loop."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._situations: dict[bytes, Situation] = {}
        """What is known about each unfinished task, or about its replacement."""
        self._explained_id = b""
        """Other polls can return during `_explain`, and must not change the reported task."""
        self._replacements: dict[bytes, bytes] = {}
        """The newest known replacement of each replaced call."""
        self._deadline: Final = monotonic() + wait_seconds(access, timeout)

    @property
    def has_requests(self) -> bool:
        return bool(self._polls)

    async def next(self, client: AsyncClient) -> list[tuple[bytes, TaskOutcome]]:
        """Wait for at least one task to finish. Return an empty list once all have been returned.

        Raises:
            ResultTimeout: No task finished in time.
            UnavailableError: No task finished in time, and the last poll failed.
            RequestError: The cluster rejected a poll, for example with `Forbidden`.
        """
        self._enter_loop()
        problem: UnavailableError | None = None
        while self._polls or self._next:
            ended: list[tuple[bytes, TaskOutcome]] = []
            for task_id, answer in await self._next_replies(client):
                if isinstance(answer, TaskStatus | UnknownTask):
                    ended.append((task_id, answer))
                else:
                    self._next.append(task_id)
                    self._window = min(2 * self._window, _WINDOW_MAX)
                    problem = answer
            if ended:
                return ended
            if self.is_overdue:
                if problem is None:
                    await self._explain(client)
                raise problem or self.timeout_error()
        return []

    async def _next_replies(self, client: AsyncClient) -> list[tuple[bytes, _Answer]]:
        """Fill the window with polls and return the first replies."""
        if not self._polls and len(self._next) == 1:
            # Poll inline: an asyncio task would cost 8 of the client's 83 us per round trip. The id
            # stays in the deque until the reply arrives, in case this wait is cancelled.
            wait = time_left(self._deadline, WAIT_SECONDS)
            answer = await self._poll(client, self._next[0], wait)
            return [(self._next.popleft(), answer)]
        self._start_polls(client)
        await self._is_answered.wait()
        self._is_answered.clear()
        answered, self._answered = self._answered, []
        return [(self._polls.pop(task), task.result()) for task in answered]

    def _enter_loop(self) -> None:
        """Abandon the polls of a previous event loop. An App has a new loop after it was closed."""
        loop = asyncio.get_running_loop()
        if self._loop is not loop:
            self._next.extendleft(self._polls.values())
            self._polls.clear()
            self._answered.clear()
            self._is_answered = asyncio.Event()
            self._loop = loop

    def _start_polls(self, client: AsyncClient) -> None:
        count = min(self._window - len(self._polls), len(self._next))
        is_all = count == len(self._next)
        for _ in range(count):
            task_id = self._next.popleft()
            wait = time_left(self._deadline, WAIT_SECONDS if is_all else _SHORT_WAIT_SECONDS)
            poll_task = asyncio.create_task(self._poll(client, task_id, wait))
            self._polls[poll_task] = task_id
            poll_task.add_done_callback(self._on_reply)

    def _on_reply(self, poll_task: asyncio.Task[_Answer]) -> None:
        # A callback is O(1), whereas `asyncio.wait` would scan the whole window for each reply.
        if poll_task in self._polls:
            self._answered.append(poll_task)
            self._is_answered.set()

    @property
    def is_overdue(self) -> bool:
        return monotonic() >= self._deadline

    @property
    def has_timed_out(self) -> bool:
        """Whether a poll has ended after the deadline, so that `timeout_error` has its reasons."""
        return bool(self._explained_id)

    async def poll_once(self, client: AsyncClient) -> TaskOutcome | None:
        """Poll the only task without needing an event loop, and return its outcome if it has one.

        Raises:
            UnavailableError, RequestError: See `next`.
        """
        answer = await self._ask(client, self._next[0], time_left(self._deadline, WAIT_SECONDS))
        if isinstance(answer, TaskStatus | UnknownTask):
            return answer
        if self.is_overdue:
            if answer is not None:
                raise answer
            await self._explain(client)
        return None

    async def _poll(self, client: AsyncClient, task_id: bytes, wait: float) -> _Answer:
        """Call `_ask`, and pause if it failed or returned early without an outcome."""
        sent_at = monotonic()
        answer = await self._ask(client, task_id, wait)
        is_early = answer is None and monotonic() < sent_at + wait
        if is_early or isinstance(answer, UnavailableError):
            await asyncio.sleep(time_left(self._deadline, PAUSE_SECONDS))
        return answer

    async def _ask(self, client: AsyncClient, task_id: bytes, wait: float) -> _Answer:
        """Return the task's outcome, None if it is unfinished, or the error if the poll failed."""
        wait_ends_at = monotonic() + wait
        while True:
            timeout = max(time_left(self._deadline, CALL_SECONDS_MAX), CALL_SECONDS_MIN)
            newest = self._replacements.get(task_id, task_id)
            try:
                with allow_slow_transfers(self._deadline - monotonic()):
                    status = await client.result(newest, wait=wait, timeout=timeout)
            except (UnknownTask, UnavailableError) as error:  # The cluster may recover in time.
                return error
            if status.replaced_by is None:
                break
            self._replacements[task_id] = status.replaced_by
            # Even a wait of zero seconds must reach a run that has finished, but calls that are
            # replaced faster than they can be followed must not prolong it for ever.
            if monotonic() > wait_ends_at + CALL_SECONDS_MIN:
                situation = Situation(status.replaced_by, TaskState.SCHEDULED, status.queue)
                self._situations[task_id] = situation
                return None
            wait = max(wait_ends_at - monotonic(), 0.0)
        if status.state in FINISHED_STATES:
            return status
        self._situations[task_id] = Situation.of(status)
        return None

    def _reported_id(self) -> bytes:
        """Return the task that a timeout names: the first unfinished one whose state is known."""
        unfinished = [*self._polls.values(), *self._next]
        return next(filter(self._situations.__contains__, unfinished), unfinished[0])

    async def _explain(self, client: AsyncClient) -> None:
        """Ask why that task has not finished, for `timeout_error`."""
        task_id = self._explained_id = self._reported_id()
        if (known := self._situations.get(task_id)) is not None:
            self._situations[task_id] = await explain(self._access, client, known)

    def timeout_error(self) -> ResultTimeout:
        task_id = UUID(bytes=self._explained_id or self._reported_id())
        text = f"task {task_id} did not finish in time"
        if (situation := self._situations.get(task_id.bytes)) is not None:
            text += f"; {situation.text(self._access.is_live)}"
        if not self._access.is_live:
            text += "; nothing runs by itself while testing: use run_pending or advance"
        return ResultTimeout(text, task_id, situation and situation.state)

    async def close(self) -> None:
        """Cancel the polls in progress. This is idempotent."""
        self._enter_loop()
        polls = list(self._polls)
        self._polls.clear()
        await cancel_and_wait(*polls)


_Answer: TypeAlias = TaskOutcome | UnavailableError | None
