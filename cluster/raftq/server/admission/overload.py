"""Holds back new tasks on an overloaded leader, and rejects those that cannot commit in time.

All other commands overtake them, so that accepted work finishes.
"""

import asyncio
from collections import Counter, OrderedDict
from functools import partial
from typing import Final

import msgspec

from raftq.common.congestion import WAIT_SHARE, CongestionWindow, Ticket
from raftq.consensus.contract import Replica
from raftq.protocol import limits
from raftq.protocol.errors import CommitTimeout, RaftqError, overloaded
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.replies import Reply
from raftq.protocol.wire import codec
from raftq.server.admission.checks import ClientCommand
from raftq.server.admission.evicted_tasks import Propose
from raftq.server.admission.first_responses import answer_retry

_TARGET_SECONDS: Final = 0.25
_CALL_BYTES: Final = 1_024
_TASK_BYTES: Final = 200
"""What a call and a task weigh in addition to their encoded size."""
_IDENTITY_BYTES: Final = 320
"""The start of an encoded command, which contains the id of its first task."""
_LAST_RETRY_MS: Final = 2_500
"""A caller with less time left is advised to wait this long, because its retry could time out."""


class _Request(msgspec.Struct, frozen=True):
    command: ClientCommand
    deadline: float
    key: IdempotencyKey | None
    identity: bytes
    """This is the same for a retry of the request."""
    ticket: Ticket


class LoadShedder:
    """Passes the commands that create tasks to `propose` as fast as they commit."""

    def __init__(self, replica: Replica, propose: Propose) -> None:
        self._replica = replica
        self._propose = propose
        self._loop = asyncio.get_running_loop()
        self._window = CongestionWindow(_TARGET_SECONDS, limits.MIB)
        self._held: Counter[bytes] = Counter()
        self._unapplied: OrderedDict[bytes, None] = OrderedDict()
        """The requests that may still commit, in log order, even if their callers have left."""

    def propose(
        self, command: ClientCommand, deadline: float, key: IdempotencyKey | None
    ) -> asyncio.Future[Reply]:
        encoded = codec.encode(command)
        identity = key.id if key is not None and key.is_caller_key else encoded[:_IDENTITY_BYTES]
        if self._window.waiting_weight >= limits.OVERLOAD_BYTES_WAITING_MAX:
            raise self._rejection(identity, deadline)
        weight = len(encoded) + _CALL_BYTES
        for part in getattr(command, "parts", [command]):
            weight += _TASK_BYTES * len(getattr(part, "tasks", ()))
        now = self._loop.time()
        wait_seconds = min((deadline - now) * WAIT_SHARE, limits.OVERLOAD_WAIT_MS_MAX / 1_000)
        ticket = self._window.enter(weight, now, wait_seconds)
        request = _Request(command, deadline, key, identity, ticket)
        if ticket.admitted is None:
            return self._start(request)
        self._held[identity] += 1
        answer: asyncio.Future[Reply] = self._loop.create_future()
        ticket.admitted.add_done_callback(partial(self._resume, request, answer))
        return answer

    def _resume(
        self, request: _Request, answer: asyncio.Future[Reply], admitted: asyncio.Future[bool]
    ) -> None:
        command, deadline, key, identity, ticket = msgspec.structs.astuple(request)
        self._held[identity] -= 1
        if not self._held[identity]:
            del self._held[identity]
        if answer.cancelled():
            self._window.leave(ticket, self._loop.time(), False)
            return
        try:
            try:
                if not admitted.result():
                    raise self._rejection(identity, deadline)
                outcome = self._start(request)
            except RaftqError as rejection:
                outcome = answer_retry(self._replica, command, deadline, key, rejection)
        except RaftqError as error:
            answer.set_exception(error.with_traceback(None))
        else:
            outcome.add_done_callback(partial(_copy_outcome, answer))

    def _start(self, request: _Request) -> asyncio.Future[Reply]:
        identity, ticket = request.identity, request.ticket
        try:
            proposed = self._propose(request.command, request.deadline, request.key)
        except BaseException:
            self._window.leave(ticket, self._loop.time(), False)
            raise
        self._unapplied[identity] = None
        if len(self._unapplied) > 2 * limits.PROPOSALS_WAITING_MAX:
            self._unapplied.popitem(last=False)
        proposed.add_done_callback(partial(self._on_done, ticket, identity))
        return proposed

    def _on_done(self, ticket: Ticket, identity: bytes, proposed: asyncio.Future[Reply]) -> None:
        has_succeeded = not proposed.cancelled() and proposed.exception() is None
        while has_succeeded and identity in self._unapplied:
            self._unapplied.popitem(last=False)
        self._window.leave(ticket, self._loop.time(), has_succeeded)

    def _rejection(self, identity: bytes, deadline: float) -> RaftqError:
        if identity in self._unapplied or identity in self._held:
            return CommitTimeout("an earlier attempt may still commit; retry with the same ids")
        has_time = (deadline - self._loop.time()) * 1_000 > _LAST_RETRY_MS
        return overloaded(limits.RETRY_AFTER_MS if has_time else _LAST_RETRY_MS)


def _copy_outcome(target: asyncio.Future[Reply], source: asyncio.Future[Reply]) -> None:
    if source.cancelled():
        target.cancel()
    elif (error := source.exception()) is not None and not target.done():
        target.set_exception(error)
    elif not target.done():
        target.set_result(source.result())
