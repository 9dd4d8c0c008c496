"""Checks that a command was never applied if a node reported that it had no effect.

The check is made inside the nodes, because a client's successful retry would hide the error. Each
proposed command is tracked to its log entry, together with the calls that led to it on the
receiving node and on the way to the leader. Lease calls share commands, so they are not tracked.
"""

import asyncio
from collections.abc import Iterable
from contextvars import ContextVar
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.leader.proposer import Proposer
from raftq.consensus.peers.messages import ForwardedCall
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol.commands import Ack, Command, Enqueue, Extend, Fail, Requeue
from raftq.protocol.errors import NoLeader, NotLeader, NotReady, ShuttingDown, UnknownTask
from raftq.protocol.replies import Reply
from raftq.selftest.checks import Violation
from raftq.selftest.observations import AppliedEntry, NodeEvent
from raftq.selftest.patching import Inside, Patch, wrapping
from raftq.server.service import Service

RULE: Final = "false-word"

_DENIALS: Final = (NoLeader, NotLeader, NotReady, ShuttingDown)
"""Errors that promise that a command had no effect. The state machine never returns them."""

_CALLS_PER_LIFE: Final = 1_000_000

_TRACKED: Final = (Enqueue, Ack, Fail, Requeue, Extend)


_Key: TypeAlias = tuple[int, int]
"""(term, index) of a log entry."""


class _Attempt(NamedTuple):
    """A call that a node is executing or has forwarded."""

    what: str
    number: int


class _TrackedCommand(NamedTuple):
    entry: _Key
    command: Command
    future: asyncio.Future[Reply]
    attempts: tuple[_Attempt, ...]


_attempts: ContextVar[tuple[_Attempt, ...]] = ContextVar("tries", default=())
"""The calls on whose behalf the current code proposes commands."""


class DenialTracker:
    def __init__(self) -> None:
        self._commands: list[_TrackedCommand] = []
        self._denied: dict[_Attempt, str] = {}
        self._submitted: dict[asyncio.Future[Reply], tuple[Command, tuple[_Attempt, ...]]] = {}
        self._appended: _Key | None = None
        self._calls = 0
        self._forwarders = 0

    def check(self, events: Iterable[NodeEvent]) -> list[Violation]:
        """Return the first false denial of a finished run."""
        applied = {(e.term, e.index) for e in events if isinstance(e, AppliedEntry)}
        for tracked in self._commands:
            denial = self._denial(tracked)
            if denial is not None and tracked.entry in applied:
                term, index = tracked.entry
                text = f"a command was applied in entry {index} of term {term}, but {denial}"
                return [Violation(RULE, f"{text}; {tracked.command!r:.300}")]
        return []

    def _denial(self, tracked: _TrackedCommand) -> str | None:
        """Describe which node denied the command and with which error, if any did."""
        future = tracked.future
        if future.done() and not future.cancelled():
            error = future.exception()
            if isinstance(error, UnknownTask):
                return None  # It had no effect, and the recall of its parents may then fail.
            if isinstance(error, _DENIALS):
                return f"its leader returned {error.code}: {error}"
        for attempt in reversed(tracked.attempts):
            if attempt in self._denied:
                return f"{attempt.what} returned {self._denied[attempt]}"
        return None

    def _record_denial(self, attempt: _Attempt, done: asyncio.Future[Reply]) -> None:
        error = None if done.cancelled() else done.exception()
        if isinstance(error, _DENIALS):
            self._denied[attempt] = f"{error.code}: {error}"

    def patches(self) -> list[Patch]:
        return [
            wrapping(Proposer, "submit", self._submit),
            wrapping(Proposer, "_send", self._send),
            wrapping(Engine, "propose", self._propose),
            wrapping(Forwarder, "__init__", self._init_forwarder),
            wrapping(Forwarder, "forward", self._forward),
            wrapping(Forwarder, "_execute", self._execute_forwarded),
            wrapping(Service, "execute", self._execute),
        ]

    def _submit(self, submit: Inside, proposer: Inside, command: Command, *rest: object) -> object:
        future = submit(proposer, command, *rest)
        if isinstance(command, _TRACKED):
            self._submitted[future] = command, _attempts.get()
        return future

    def _send(self, send: Inside, proposer: Proposer, batch: list[Inside]) -> None:
        self._appended = None
        send(proposer, batch)
        for item in batch:
            known = self._submitted.pop(item.future, None)
            if known is not None and self._appended is not None:
                command, attempts = known
                self._commands.append(
                    _TrackedCommand(self._appended, command, item.future, attempts)
                )

    def _propose(self, propose: Inside, engine: Engine, entry: bytes, done: object) -> None:
        index = engine.log.last_index + 1
        propose(engine, entry, done)
        if engine.log.last_index == index:
            self._appended = engine.log.term_at(index), index

    def _init_forwarder(self, init: Inside, forwarder: Inside, *arguments: object) -> None:
        init(forwarder, *arguments)
        self._forwarders += 1
        # Make call ids unique across all processes of the run.
        forwarder._next_id = self._forwarders * _CALLS_PER_LIFE

    def _forward(
        self, forward: Inside, forwarder: Inside, *arguments: object, **named: object
    ) -> object:
        attempt = _Attempt("the node that forwarded it", forwarder._next_id + 1)
        future = forward(forwarder, *arguments, **named)
        future.add_done_callback(partial(self._record_denial, attempt))
        return future

    def _execute_forwarded(
        self, execute: Inside, forwarder: Forwarder, peer: str, message: ForwardedCall
    ) -> None:
        token = _attempts.set((_Attempt("the node that forwarded it", message.call_id),))
        execute(forwarder, peer, message)
        _attempts.reset(token)

    async def _execute(self, execute: Inside, *arguments: object, **named: object) -> object:
        self._calls += 1
        attempt = _Attempt("the node that was asked", self._calls)
        token = _attempts.set((*_attempts.get(), attempt))
        try:
            return await execute(*arguments, **named)
        except _DENIALS as error:
            self._denied[attempt] = f"{error.code}: {error}"
            raise
        finally:
            _attempts.reset(token)
