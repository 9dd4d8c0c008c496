"""Attempts that run without an asyncio task on the worker's loop.

An executor runs an App's function on another thread, so its handler would only wait for it. That
asyncio task costs three callbacks and event-loop iterations, which is a quarter of a short attempt.
A *direct* attempt reports its result through a callback instead. If anything else happens to it
(a failure, a lost lease or a shutdown), the worker gives it an asyncio task after all, so that the
rules for those cases exist only once. See docs/decisions/0051-direct-attempts.md.
"""

from collections.abc import Awaitable, Callable
from typing import TypeAlias

from raftq.app.execution.run import Run

OnEnded: TypeAlias = Callable[[bytes | None, bool], None]
"""Receives the result of an attempt, and whether it succeeded without being interrupted."""
Resume: TypeAlias = Callable[[], Awaitable[bytes | None]]
"""Waits for a direct attempt, and returns or raises what its handler would have."""
StartDirectly: TypeAlias = Callable[[Run, OnEnded], Resume | None]
"""Starts an attempt, or returns None if it needs the handler. It must not raise, and must not call
`OnEnded` before it has returned."""
