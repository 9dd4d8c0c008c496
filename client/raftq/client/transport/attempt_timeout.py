"""When an attempt at a node is given up, so that the call is tried elsewhere.

A node that hangs is left after `ATTEMPT_SECONDS`. One that lives and has not answered has too much
to do, or cannot reach the others. A call that is sent again is then more work for everybody, while
the first answer comes late and is thrown away: a cluster that is slow for a moment would never get
out of it. So a leader that lives is given `_LEADER_FACTOR` times as long, because another node
could only pass the call on to it, and each further try is given twice as long as the one before.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from msgspec import Struct

from raftq.client.transport.endpoints import Address
from raftq.protocol.errors import CommitTimeout

ATTEMPT_SECONDS: Final = 0.75
"""How long a node may be silent when an answer is due."""
_LOOK_SECONDS: Final = ATTEMPT_SECONDS / 2
"""A node that was asked for a sign of life at one look has given it at the next."""
_LEADER_FACTOR: Final = 8
_DOUBLED_MAX: Final = 8
_EARLY_SECONDS: Final = 0.001
"""How early a timer may come."""


class Line(Protocol):
    """What is asked of the connection to the node."""

    @property
    def heard_at(self) -> float:
        """When the node last said anything."""
        ...

    def ask_for_life(self) -> None:
        """Have the node say something."""
        ...


class _Try(Struct, gc=False):
    due_at: float
    """When the node could first have answered."""
    limit_seconds: float
    """How long after that a node that lives has, if it does not lead."""
    deadline: float


class AttemptTimeouts:
    """Ends tries at one node with `CommitTimeout` when they are not worth waiting for any longer.

    One timer serves all of them: one for each would be a tenth of what a call costs its client.

    Args:
        line: The connection.
        leads: Tells whether the node is known to lead.
        address: The node's.
    """

    def __init__(self, line: Line, leads: Callable[[], bool], address: Address) -> None:
        self._loop = asyncio.get_running_loop()
        self._line = line
        self._leads = leads
        self._address = address
        self._tries: dict[asyncio.Future[object], _Try] = {}
        self._asked_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def begin(
        self, answer: "asyncio.Future[object]", due_at: float, deadline: float, given_up: int
    ) -> None:
        """Watch over a try; `end` it when its answer came, or nobody waits for it any more.

        Args:
            answer: What the try waits for.
            due_at: When the node could first answer: now, or at the end of the call's own wait.
            deadline: The caller's.
            given_up: How many tries of this call were given up before.
        """
        limit_seconds = ATTEMPT_SECONDS * (1 << min(given_up, _DOUBLED_MAX) if given_up else 1)
        self._tries[answer] = _Try(due_at, limit_seconds, deadline)
        self._look_by(min(due_at + _LOOK_SECONDS, deadline))

    def end(self, answer: "asyncio.Future[object]") -> None:
        """Forget a try."""
        del self._tries[answer]

    def _look_by(self, at: float) -> None:
        if self._timer is not None:
            if self._timer.when() <= at:
                return
            self._timer.cancel()
        self._timer = self._loop.call_at(at, self._look)

    def _look(self) -> None:
        self._timer = None
        is_silent = self._is_silent()
        now = self._loop.time() + _EARLY_SECONDS
        factor = _LEADER_FACTOR if self._leads() else 1
        for answer, each in self._tries.items():
            due_at, limit_seconds, deadline = each.due_at, each.limit_seconds, each.deadline
            first_look_at = due_at + _LOOK_SECONDS
            is_due = now >= first_look_at
            is_used_up = now >= due_at + factor * limit_seconds
            if now >= deadline or is_used_up or (is_silent and is_due):
                self._give_up(answer)
            else:
                self._look_by(min(now + _LOOK_SECONDS if is_due else first_look_at, deadline))

    def _is_silent(self) -> bool:
        """Tell whether the node did not even answer a question for a sign of life; ask it if it
        said nothing since the last look and an answer is due."""
        now, heard_at = self._loop.time(), self._line.heard_at
        look_before = now + _EARLY_SECONDS - _LOOK_SECONDS
        if heard_at > look_before:
            return False
        if heard_at <= self._asked_at:
            return self._asked_at <= look_before
        if any(each.due_at <= look_before for each in self._tries.values()):
            self._asked_at = now
            self._line.ask_for_life()
        return False

    def _give_up(self, answer: "asyncio.Future[object]") -> None:
        if not answer.done():
            host, port = self._address
            answer.set_exception(CommitTimeout(f"{host}:{port} did not answer in time"))
