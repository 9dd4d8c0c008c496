"""Forwards calls to the leader over the peer link, and returns their replies."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from raftq.consensus.contract import CallHandler
from raftq.consensus.peers.messages import (
    ForwardedCall,
    ForwardedCancel,
    ForwardedError,
    ForwardedReply,
    ForwardMessage,
)
from raftq.protocol.calls import Call
from raftq.protocol.errors import (
    CommitTimeout,
    ConnectionLost,
    InternalError,
    NoLeader,
    RaftqError,
    error_from_code,
)
from raftq.protocol.idempotency import IdempotencyKey, ReleasedKey, plain_key, released_key
from raftq.protocol.replies import Reply
from raftq.protocol.wire import codec

_log = logging.getLogger(__name__)

_RECHECK_SECONDS: Final = 1.0


class Forwarder:
    """Both ends of call forwarding on one node. A command needs no asyncio task on either end.

    `send` returns False if there is no link to the peer.
    """

    def __init__(
        self, send: Callable[[str, ForwardMessage], bool], clock: Callable[[], float]
    ) -> None:
        self._send = send
        self._clock = clock
        self._handler: CallHandler | None = None
        self._next_id = 0
        self._pending: dict[int, tuple[str, asyncio.Future[Reply]]] = {}
        self._serving: dict[tuple[str, int], asyncio.Future[Reply]] = {}

    def serve(self, handler: CallHandler) -> None:
        self._handler = handler

    # ------------------------------------------------------------ the forwarding node

    def forward(
        self,
        leader: str,
        call: Call,
        deadline: float,
        idempotency_key: IdempotencyKey | None = None,
        *,
        is_progressing: Callable[[], bool] = lambda: False,
    ) -> asyncio.Future[Reply]:
        """Execute a call on another node. See `Replica.forward` for the errors.

        The call continues past its deadline for as long as `is_progressing` returns True.
        """
        timeout_ms = max(int((deadline - self._clock()) * 1_000), 1)
        self._next_id += 1
        call_id = self._next_id
        message = ForwardedCall(
            call_id,
            timeout_ms,
            msgspec.Raw(codec.encode(call)),
            idempotency_key and plain_key(idempotency_key),
            type(idempotency_key) is ReleasedKey,
        )
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Reply] = loop.create_future()
        self._pending[call_id] = leader, future
        if not self._send(leader, message):
            del self._pending[call_id]
            raise NoLeader(f"there is no connection to the leader {leader}", leader=leader)
        timer = loop.call_at(deadline, _time_out, future, is_progressing)
        future.add_done_callback(partial(self._on_answered, leader, call_id, timer))
        return future

    def _on_answered(
        self, leader: str, call_id: int, timer: asyncio.TimerHandle, future: asyncio.Future[Reply]
    ) -> None:
        del self._pending[call_id]
        timer.cancel()
        if future.cancelled():
            self._send(leader, ForwardedCancel(call_id))

    def on_message(self, peer: str, message: ForwardMessage) -> None:
        match message:
            case ForwardedCall():
                self._execute(peer, message)
            case ForwardedCancel(call_id=call_id):
                served = self._serving.get((peer, call_id))
                if served is not None:
                    served.cancel()
            case ForwardedReply(call_id=call_id, reply=raw):
                pending = self._pending.get(call_id)
                if pending is not None and not pending[1].done():
                    try:
                        pending[1].set_result(codec.decode_reply(bytes(raw)))
                    except RaftqError as error:
                        pending[1].set_exception(error)
            case ForwardedError(call_id=call_id, code=code, message=text, details=details):
                pending = self._pending.get(call_id)
                if pending is not None and not pending[1].done():
                    pending[1].set_exception(error_from_code(code, text, details))

    def on_leader(self, leader: str) -> None:
        """Fail the calls that a former leader has not answered, because it may be stalled."""
        for asked, future in self._pending.values():
            if asked != leader and not future.done():
                future.set_exception(ConnectionLost(f"{leader} leads before {asked} answered"))

    def on_link_down(self, peer: str) -> None:
        """Fail the calls to a disconnected peer, and cancel the calls from it."""
        for asked, future in self._pending.values():
            if asked == peer and not future.done():
                future.set_exception(
                    ConnectionLost(f"the connection to {peer} broke before its answer")
                )
        for key in [key for key in self._serving if key[0] == peer]:
            self._serving.pop(key).cancel()

    async def stop(self) -> None:
        serving = list(self._serving.values())
        for served in serving:
            served.cancel()
        await asyncio.gather(*serving, return_exceptions=True)

    # ------------------------------------------------------------ the leader

    def _execute(self, peer: str, message: ForwardedCall) -> None:
        try:
            if self._handler is None:
                raise NoLeader("this node is starting")
            call = codec.decode_call(bytes(message.call))
            deadline = self._clock() + message.timeout_ms / 1_000
            key = message.idempotency_key
            key = released_key(key) if message.is_released else key
            served = asyncio.ensure_future(self._handler(call, deadline, key))
        except Exception as error:
            self._send_error(peer, message.call_id, error)
            return
        self._serving[peer, message.call_id] = served
        served.add_done_callback(partial(self._answer, peer, message.call_id))

    def _answer(self, peer: str, call_id: int, served: asyncio.Future[Reply]) -> None:
        is_linked = self._serving.get((peer, call_id)) is served
        if is_linked:
            del self._serving[peer, call_id]
        if served.cancelled():
            return
        error = served.exception()
        if not is_linked:
            return  # The same id may belong to another call on the next link.
        if error is None:
            self._send(peer, ForwardedReply(call_id, msgspec.Raw(codec.encode(served.result()))))
        else:
            self._send_error(peer, call_id, error)

    def _send_error(self, peer: str, call_id: int, error: BaseException) -> None:
        if not isinstance(error, RaftqError):
            _log.error("forwarded_call_failed", exc_info=error, extra={"peer": peer})
            error = InternalError("the leader failed; see its log")
        self._send(peer, ForwardedError(call_id, error.code, error.message, dict(error.facts)))


def _time_out(future: asyncio.Future[Reply], is_progressing: Callable[[], bool]) -> None:
    if future.done():
        return
    if is_progressing():
        future.get_loop().call_later(_RECHECK_SECONDS, _time_out, future, is_progressing)
    else:
        future.set_exception(CommitTimeout("the leader did not answer before the deadline"))
