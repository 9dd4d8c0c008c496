"""The retry rule: one call, one deadline, any node.

A call is tried on the leader if it is known and well, else on the node that failed least; a stale
read on any of those that failed least. When a node cannot be reached, answers that it cannot serve
the call now, or does not answer in the time of an attempt, the call is tried on another one with
the same ids and the same mark, until its deadline. Errors of the request are raised at once.
"""

import asyncio
from collections.abc import Coroutine, Mapping
from operator import attrgetter
from random import Random
from typing import Any, Final, Protocol, TypeVar, cast, get_args

from msgspec import structs

from raftq.client.transport import task_ids
from raftq.client.transport.attempt_timeout import ATTEMPT_SECONDS, AttemptTimeouts
from raftq.client.transport.connection import Connection, open_connection
from raftq.client.transport.credentials import Credentials
from raftq.client.transport.dialling import unreachable
from raftq.client.transport.endpoints import Address, Endpoints
from raftq.protocol import limits
from raftq.protocol.calls import (
    Call,
    ChangesCall,
    ClusterCall,
    MemberCall,
    ReadCall,
    WaitingCall,
    may_wait,
)
from raftq.protocol.commands import Enqueue, EnqueueParts, new_tasks
from raftq.protocol.connecting import waits_for_name_server, why_no_answer
from raftq.protocol.errors import (
    CommitTimeout,
    ConnectionLost,
    Forbidden,
    InternalError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    RaftqError,
    ShuttingDown,
    UnavailableError,
    UnknownMethod,
    UnsupportedVersion,
)
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.idempotency import Mark, Marking, new_mark
from raftq.protocol.operations import MARKED
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Enqueued, EnqueuedTask, Settled

_PAUSE_SECONDS: Final = 0.01
_PAUSE_MAX_SECONDS: Final = 0.2
_IS_CREATED: Final = attrgetter("created")
_READS: Final = (*get_args(ReadCall), ClusterCall, MemberCall, ChangesCall)
_MARKED: Final = frozenset({Enqueue, *MARKED})
W = TypeVar("W", bound=WaitingCall)


class Transport(Protocol):
    """Who executes a client's calls: `PerLoopTransport`, or something in the place of a cluster."""

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        ...

    @property
    def is_connected(self) -> bool:
        """Whether there is anybody to call."""
        ...

    def call(self, call: Call, timeout: float) -> Coroutine[Any, Any, object]:
        """Execute a call and return its reply; see `ClusterTransport.call`."""
        ...

    async def close(self) -> None:
        """Execute no more calls."""
        ...


class ClusterTransport:
    """Executes calls on the nodes of one cluster, on one event loop, and owns the connections.

    Args:
        endpoints: Which node to try next; what it learns may be shared with other loops.
        name: Who this client is, for the nodes' logs.
        random: Jitter of the pauses.
        credentials: What nodes ask of this client, and it of them.
        connect_seconds: How long a call that may not wait is tried while no node can be reached;
            None means until its deadline. Waiting for the name server does not count.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        name: str,
        random: Random,
        credentials: Credentials | None = None,
        connect_seconds: float | None = None,
    ) -> None:
        self._endpoints = endpoints
        self._connect_seconds = connect_seconds
        self._credentials = credentials
        self._name = name
        self._random = random
        self._connections: dict[Address, Connection] = {}
        self._attempt_timeouts: dict[Address, AttemptTimeouts] = {}
        """With the newest connection to each address."""
        self._opening: dict[Address, asyncio.Task[Connection]] = {}
        self._closed = asyncio.Event()

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed.is_set()

    @property
    def connections(self) -> Mapping[Address, Connection]:
        """The connections to nodes."""
        return self._connections

    def end(self) -> None:
        """Close every connection, without waiting; calls that are open end with an error."""
        self._closed.set()
        for task in list(self._opening.values()):
            task.cancel()
        for connection in list(self._connections.values()):
            connection.close()

    async def close(self) -> None:
        """Close every connection; calls that are open end at once with an error."""
        opening = list(self._opening.values())
        self.end()
        if opening:
            await asyncio.wait(opening)
        await asyncio.sleep(0)  # Let the transports tell their connections that they are closed.

    async def call(self, call: Call, timeout: float) -> object:
        """Execute a call and return its reply, checked for type and length.

        Args:
            call: What is asked.
            timeout: Seconds until the call is given up; what the call itself may wait comes
                on top.

        Raises:
            RequestError: The first node that judged the call refused it. A node that refuses this
                client, or does not know the call, says nothing of what an earlier try did.
            UnavailableError: Nothing happened by the deadline.
            OutcomeUnknown: It may have happened; never of a read.
        """
        loop = asyncio.get_running_loop()
        dialling_since = loop.time()
        wait_ends_at = dialling_since + (call.wait_ms / 1_000 if may_wait(call) else 0)
        deadline = wait_ends_at + timeout
        may_have_happened = False
        # Whoever takes less than the newest wants to spare the leader.
        is_stale = getattr(call, "consistency", None) is Consistency.STALE
        is_new = isinstance(call, Enqueue) and task_ids.take_unsent(
            [task.id for task in call.tasks]
        )
        marking = None
        if not is_new and type(call) in _MARKED:
            marking = Marking(new_mark(self._random.getrandbits), loop.time)
        tries = given_up = 0
        last: RaftqError | None = None
        reasons: dict[Address, str] = {}
        while True:
            if self.is_closed:
                raise closed_error(may_have_happened)
            address = self._endpoints.choose(any_will_do=is_stale)
            try:
                mark = None if marking is None else marking.mark(may_have_happened)
                reply = await self._try(address, call, deadline, wait_ends_at, given_up, mark)
            except UnavailableError as error:
                if last is None or loop.time() < deadline:
                    last = error  # A try that the deadline cut off tells less than the one before.
                    reasons[address] = error.message
                self._learn_from(address, error)
                if not may_have_happened:
                    self._endpoints.refuse_http_ports(address, error)
                if waits_for_name_server(address[0]):
                    dialling_since = loop.time()
            except OutcomeUnknown as error:
                if type(error) is OutcomeUnknown:
                    raise  # The cluster itself does not know any more.
                last, reasons[address] = error, error.message
                given_up += 1
                may_have_happened = may_have_happened or not isinstance(call, _READS)
                self._endpoints.failed(address)
            except (Forbidden, UnsupportedVersion, UnknownMethod, InternalError) as error:
                if not may_have_happened:
                    raise
                raise _refused_later(error) from error
            else:
                self._endpoints.succeeded(address)
                _check(call, reply)
                return _as_created(call, reply) if is_new else reply
            pause = self._pause_seconds(tries, last)
            tries += 1
            is_alone = not may_have_happened and not self._connections
            ends_at = deadline
            if is_alone and self._connect_seconds is not None and not may_wait(call):
                ends_at = min(deadline, dialling_since + self._connect_seconds)
            if loop.time() + pause >= ends_at and not self.is_closed:
                if is_alone:
                    seeds = ", ".join(self._endpoints.seeds)
                    why = "; ".join(sorted(set(reasons.values())))
                    raise NoLeader(f"no node can be reached at {seeds} ({why})")
                raise _at_deadline(last, may_have_happened)
            await self._sleep(pause)

    def _learn_from(self, address: Address, error: UnavailableError) -> None:
        """Decide from a node's refusal where the next try goes."""
        if isinstance(error, NotLeader):
            leader = error.facts.get("leader")
            self._endpoints.not_leader(address, leader if isinstance(leader, str) else None)
        elif isinstance(error, NoLeader | NotReady | ShuttingDown):
            self._endpoints.failed(address)

    def _pause_seconds(self, tries: int, error: RaftqError) -> float:
        """Return a jittered pause, never shorter than the node's advice."""
        pause = min(_PAUSE_SECONDS * 2.0 ** min(tries, 16), _PAUSE_MAX_SECONDS)
        advice_ms = error.facts.get("retry_after_ms")
        advised = advice_ms / 1_000 if isinstance(advice_ms, int) else 0.0
        return max(advised, 0.0) + pause * (0.5 + self._random.random())

    async def _sleep(self, pause: float) -> None:
        """Pause, but not beyond `close`."""
        try:
            async with asyncio.timeout(pause):
                await self._closed.wait()
        except TimeoutError:
            pass

    # ------------------------------------------------------------ one try

    async def _try(
        self,
        address: Address,
        call: Call,
        deadline: float,
        wait_ends_at: float,
        given_up: int,
        mark: Mark | None = None,
    ) -> object:
        """Send a call to one node and wait for its answer, but not longer than it deserves."""
        loop = asyncio.get_running_loop()
        connection = self._connections.get(address)
        if connection is None or connection.is_lost:
            connection = await self._connected(address, deadline)
        now = loop.time()
        wait_left = wait_ends_at - now if wait_ends_at > now else 0.0
        if may_wait(call) and call.wait_ms:
            call = with_wait(call, int(wait_left * 1_000))
        timeout_ms = int((deadline - now - wait_left) * 1_000)
        if not 1 <= timeout_ms <= limits.TIMEOUT_MS_MAX:
            timeout_ms = min(max(timeout_ms, 1), limits.TIMEOUT_MS_MAX)
        future = connection.call(call, timeout_ms, mark)
        timeouts = self._attempt_timeouts[address]
        timeouts.begin(future, now + wait_left, deadline, given_up)
        try:
            return await future
        except CommitTimeout:
            connection.forget(future)
            raise
        finally:
            timeouts.end(future)

    async def _connected(self, address: Address, deadline: float) -> Connection:
        """Return a connection; calls that need the same one wait for the same attempt."""
        opening = self._opening.get(address)
        if opening is None:
            opening = asyncio.create_task(self._open(address))
            self._opening[address] = opening
            opening.add_done_callback(lambda done: self._on_opened(address, done))
        await asyncio.wait([opening], timeout=deadline - asyncio.get_running_loop().time())
        if not opening.done() or opening.cancelled():
            raise unreachable(address, f"{why_no_answer(address[0])} yet")
        return opening.result()

    def _on_opened(self, address: Address, done: "asyncio.Task[Connection]") -> None:
        del self._opening[address]
        if not done.cancelled():
            done.exception()  # Seen, even if every caller has left.

    async def _open(self, address: Address) -> Connection:
        connection, hello = await open_connection(
            address,
            self._name,
            ATTEMPT_SECONDS,
            lambda method, params: self._on_notification(address, method, params),
            lambda: self._on_lost(address),
            self._credentials,
        )
        self._connections[address] = connection
        self._attempt_timeouts[address] = AttemptTimeouts(
            connection, lambda: self._endpoints.leads(address), address
        )
        self._endpoints.learn(hello.nodes, hello.leader)
        return connection

    # ------------------------------------------------------------ what connections tell

    def _on_lost(self, address: Address) -> None:
        self._connections.pop(address, None)
        self._endpoints.failed(address)

    def _on_notification(self, address: Address, method: str, params: list[object]) -> None:
        match method, params:
            case "leader", [str() | None as leader, int(term)]:
                self._endpoints.set_leader(leader, term)
            case "shutting_down", _:
                self._endpoints.leaving(address)
            case _:
                pass  # A newer server may say more.


def with_wait(call: W, wait_ms: int) -> W:
    """Return the same request with another wait."""
    return structs.replace(call, wait_ms=max(wait_ms, 0))


def _check(call: Call, reply: object) -> None:
    """Raise InternalError if a reply does not have the length that its call implies."""
    fits = True  # Without `match`, whose patterns took a tenth of a call's time.
    if type(reply) is Enqueued:
        asked = call.tasks if type(call) is Enqueue else list(new_tasks(cast(EnqueueParts, call)))
        fits = len(asked) == len(reply.tasks)
    elif type(reply) is Settled:
        fits = len(reply.items) == len(getattr(call, "items", None) or getattr(call, "ids", [call]))
    if not fits:
        raise InternalError("the server's answer has not as many items as the call")


def _as_created(call: Call, reply: object) -> object:
    """Return the answer to new tasks: those that were there had been created by an earlier try."""
    if not isinstance(call, Enqueue) or not isinstance(reply, Enqueued):
        return reply
    if all(map(_IS_CREATED, reply.tasks)):
        return reply
    tasks = [_created(new, task) for new, task in zip(call.tasks, reply.tasks, strict=True)]
    return structs.replace(reply, tasks=tasks)


def _created(new: NewTask, answer: EnqueuedTask) -> EnqueuedTask:
    """Return what the first try was told of a task; of one with options only its present state is
    known."""
    if answer.created or answer.id != new.id:
        return answer
    state = answer.state
    if new.options is None and not new.not_before_at_ms:
        state = TaskState.SCHEDULED if new.delay_ms else TaskState.READY
    return EnqueuedTask(answer.id, state, True)


def closed_error(may_have_happened: bool) -> RaftqError:
    """Return what the calls of a closed client hear."""
    if may_have_happened:
        return ConnectionLost("this client was closed before the answer came")
    return InvalidRequest("this client is closed")


def _refused_later(error: RaftqError) -> CommitTimeout:
    """Return what a caller hears when a try may have succeeded and another node refused the next.

    What is wrong with the call itself every node sees; but tokens and versions are a node's own.
    """
    return CommitTimeout(f"an earlier try may have succeeded; the next was refused: {error}")


def _at_deadline(last: RaftqError, may_have_happened: bool) -> RaftqError:
    """Return what a caller hears: unknown if any try may have succeeded, else that none did."""
    if may_have_happened and not isinstance(last, OutcomeUnknown):
        return CommitTimeout(
            f"no answer before the deadline; an earlier try may have succeeded ({last.message})"
        )
    if isinstance(last, OutcomeUnknown) and not may_have_happened:
        return NoLeader(f"no node answered before the deadline ({last.message})")
    return last
