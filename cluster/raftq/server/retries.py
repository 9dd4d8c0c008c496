"""Retries a call until its deadline, and tracks whether it may have taken effect.

Every command is idempotent through its task ids, fencing tokens or idempotency key. After a leader
change or a lost connection it is therefore sent again, and it returns the response of the original
request. Once any request may have taken effect, a later rejection must be reported as an unknown
outcome, because a rejection promises that nothing happened.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from random import Random
from typing import Final

from raftq.protocol.errors import (
    CommitTimeout,
    ConnectionLost,
    LeadershipLost,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    RaftqError,
    ShuttingDown,
    UnavailableError,
)
from raftq.protocol.replies import Reply

RETRYABLE_ERRORS: Final = (NotLeader, NoLeader, LeadershipLost, ConnectionLost)
_DELAY_SECONDS: Final = 0.015
"""The mean delay between two requests; jitter varies it by 50%."""


class Retries:
    def __init__(self, random: Random) -> None:
        self._random = random
        self._loop = asyncio.get_running_loop()
        self.shut_down_at: float | None = None
        """When this node will stop, if it is shutting down. No call is retried after that."""

    async def until_answered(
        self,
        attempt: Callable[[bool], Awaitable[Reply]],
        deadline: float,
        *,
        changes_something: bool,
        may_have_happened: bool = False,
    ) -> Reply:
        """Call `attempt` until it returns a response.

        Args:
            attempt: Sends one request. Its argument is whether an earlier one may have succeeded.
            deadline: The event-loop time at which the caller gives up.
            changes_something: Whether the call has side effects.
            may_have_happened: Whether the call was sent before, with an unknown outcome.

        Raises:
            NoLeader: The deadline passed, and the call had no effect.
            ShuttingDown: This node is stopping, and the call had no effect.
            CommitTimeout: The call may have taken effect. Retry it with the same ids.
            RaftqError: The call itself failed.
        """
        while True:
            try:
                return await attempt(may_have_happened)
            except RETRYABLE_ERRORS as error:
                if changes_something and isinstance(error, OutcomeUnknown):
                    may_have_happened = True
                # Only copies are raised, or a traceback would form a cycle with this frame.
                last: RaftqError = error.with_traceback(None)
            except CommitTimeout as error:
                if changes_something:
                    raise
                raise NoLeader(error.message) from None
            except UnavailableError as error:
                if may_have_happened:
                    raise _unknown(error) from None
                raise
            delay = _DELAY_SECONDS * (0.5 + self._random.random())
            ends_at = self._loop.time() + delay
            is_stopping = self.shut_down_at is not None and ends_at >= self.shut_down_at
            if may_have_happened and (is_stopping or ends_at >= deadline):
                raise _unknown(last)
            if ends_at >= deadline:
                text = f"no leader responded before the deadline ({last.message})"
                raise copy(last) if isinstance(last, NoLeader) else NoLeader(text)
            if is_stopping:
                raise ShuttingDown(f"this node is shutting down; use another ({last.message})")
            await asyncio.sleep(delay)


def _unknown(last: RaftqError) -> OutcomeUnknown:
    if isinstance(last, OutcomeUnknown):
        return copy(last)
    return CommitTimeout(
        f"an earlier request may have succeeded; retry with the same ids ({last.message})"
    )
