"""Explains in the message of a `ResultTimeout` why the task has not finished.

The reasons cost a request, for which the node may walk thousands of tasks. Programs also poll with
short timeouts, and many waits can expire at once. Each App therefore has a budget for these
requests. Beyond it, a timeout reuses a recent answer, or reports only what the last poll has shown.
"""

from collections import deque
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.app.jobs.connections import Connections
from raftq.client.async_client import AsyncClient
from raftq.client.transport.clock import monotonic
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Reason, TaskStatus
from raftq.protocol.requeue_reason import from_progress

_REQUEST_SECONDS_MAX: Final = 0.25
"""The longest time by which the explanation delays a timeout."""
_PAUSE_FACTOR: Final = 20
"""A request uses up this multiple of its duration, so a polling loop spends 5% of its time here."""
_PAUSE_SECONDS_MIN: Final = 0.4
"""What even the fastest request uses up, which limits the load on the cluster."""
_BURST_SECONDS: Final = 2.0
"""How much of the budget can be used in advance."""
_REUSE_SECONDS: Final = _PAUSE_FACTOR * _REQUEST_SECONDS_MAX
_RECENT_MAX: Final = 8
_REASON_CHARACTERS_MAX: Final = 400
_WITHOUT_OBSTACLE: Final = frozenset({"nothing", "behind"})
"""The rules of a ready task that only a worker is missing."""


class Situation(NamedTuple):
    """What is known about an unfinished task. `queue` and `reasons` are empty if unknown."""

    task_id: bytes
    state: TaskState
    queue: str = ""
    reasons: tuple[Reason, ...] = ()

    @classmethod
    def of(cls, status: TaskStatus) -> Situation:
        """Include the one reason that a status contains, in case the cluster is not asked."""
        is_queued = status.state in (TaskState.SCHEDULED, TaskState.READY) and status.wait is None
        if not (is_queued and (problem := from_progress(status.progress))):
            return cls(status.id, status.state, status.queue)
        reason = Reason("given_back", f"a worker cannot read it: {problem}", {})
        return cls(status.id, status.state, status.queue, (reason,))

    def text(self, is_live: bool) -> str:
        """Return the part of the message that starts with the state."""
        rules = {reason.rule for reason in self.reasons}
        lacks_worker = is_live and self.state is TaskState.READY and rules <= _WITHOUT_OBSTACLE
        text = f"it is {self.state}" + (", but no worker took it" if lacks_worker else "")
        if self.queue:
            text += f" {'from' if lacks_worker else 'in'} queue {self.queue!r}"
        # A task that no worker can read is scheduled only because of that.
        shown = [x for x in self.reasons if x.rule != "not_before" or "given_back" not in rules]
        parts = [reason.text.partition("\n")[0][:_REASON_CHARACTERS_MAX] for reason in shown]
        if lacks_worker:
            parts.append("check that `raftq worker` is running for its queue")
        if not self.reasons:
            parts.append("call job.why() for the reasons")
        return f"{text}: {'; '.join(parts)}"


class _Budget:
    """Threads share it without a lock, because a race costs at most an extra request."""

    def __init__(self) -> None:
        self.used_until = 0.0
        self.recent: Final = deque[tuple[float, Situation]](maxlen=_RECENT_MAX)

    def reuse(self, known: Situation, now: float) -> Situation:
        for answered_at, answer in reversed(self.recent.copy()):
            is_same = (answer.task_id, answer.state) == (known.task_id, known.state)
            if is_same and now - answered_at <= _REUSE_SECONDS:
                return answer
        return known


_budgets: Final = WeakKeyDictionary[Connections, _Budget]()


async def explain(access: Connections, client: AsyncClient, known: Situation) -> Situation:
    """Add the cluster's reasons, if they can be had quickly. This needs no event loop."""
    if not access.is_live:  # A test must get the same message in every run.
        return await _ask(client, known)
    budget, now = _budgets.get(access) or _budgets.setdefault(access, _Budget()), monotonic()
    if budget.used_until >= now + _BURST_SECONDS:
        return budget.reuse(known, now)
    budget.used_until = max(budget.used_until, now) + _PAUSE_SECONDS_MIN
    answer = await _ask(client, known)
    answered_at = monotonic()
    seconds = min(answered_at - now, _REQUEST_SECONDS_MAX)  # The process may have been suspended.
    budget.used_until += max(_PAUSE_FACTOR * seconds - _PAUSE_SECONDS_MIN, 0.0)
    budget.recent.append((answered_at, answer))
    return answer


async def _ask(client: AsyncClient, known: Situation) -> Situation:
    ends_at = monotonic() + _REQUEST_SECONDS_MAX
    # No failure may replace the timeout. A transport of the application may not implement the call.
    with suppress(RaftqError, NotImplementedError):
        why = await client.why(known.task_id, timeout=_REQUEST_SECONDS_MAX)
        if why.state is known.state:  # Otherwise the reasons would contradict the message.
            known = known._replace(reasons=tuple(why.reasons))
        if not known.queue and (left := ends_at - monotonic()) > 0:
            known = known._replace(queue=(await client.task(known.task_id, timeout=left)).queue)
    return known
