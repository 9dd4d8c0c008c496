"""The retry loop: each call has one deadline and may be sent to any node.

A call goes to the leader if a healthy one is known, and otherwise to a node with the fewest recent
failures. Stale reads do not prefer the leader. If a node is unreachable, reports that it cannot
serve the call, or times out, the call is retried with the same task ids and idempotency key until
its deadline. Errors in the request itself are raised immediately. `fail_fast` describes the calls
that end earlier in an installation with several groups.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from copy import copy
from functools import partial
from operator import attrgetter
from random import Random
from typing import Any, Final, NamedTuple, Protocol, cast

from msgspec import Struct, structs

from raftq.client.transport import task_ids
from raftq.client.transport.attempt_timeout import EARLY_SECONDS, AttemptTimeouts
from raftq.client.transport.clock import monotonic, wait_at_most
from raftq.client.transport.connection import ATTEMPT_SECONDS, Connection, open_connection
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import cluster_unreachable, is_unverified, unreachable
from raftq.client.transport.endpoints import Address, Endpoints
from raftq.client.transport.fail_fast import (
    FULL,
    RECHECK_SECONDS,
    full_wait_seconds,
    is_outage,
    is_resent,
    may_fail_fast,
    needs_leader,
)
from raftq.client.transport.pending_calls import WRONG_ITEM_COUNT
from raftq.client.transport.priority_connection import PRIORITY_CALLS, PriorityConnection
from raftq.client.transport.slow_transfers import IdleTimeout, idle_timeout
from raftq.common.congestion import WAIT_SHARE, CongestionWindow, Ticket
from raftq.common.connecting import timeout_reason, waits_for_name_server
from raftq.protocol import limits
from raftq.protocol.calls import Call, may_wait
from raftq.protocol.commands import Enqueue, EnqueueParts, new_tasks
from raftq.protocol.error_texts import group_lacks_queue
from raftq.protocol.errors import (
    CommitTimeout,
    Conflict,
    ConnectionLost,
    ErrorReason,
    Forbidden,
    InternalError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    QueueFull,
    RaftqError,
    RateLimited,
    ShuttingDown,
    UnavailableError,
    UnknownMethod,
    UnsupportedVersion,
    overloaded,
)
from raftq.protocol.feeds import FeedRead
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.idempotency import IdempotencyKey, IdempotencyKeySource, new_idempotency_key
from raftq.protocol.operations import (
    CHANGES_NOTHING,
    NEEDS_IDEMPOTENCY_KEY,
    Admission,
    Execution,
    calls_with,
)
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Enqueued, EnqueuedTask, Settled
from raftq.protocol.values import ValuesCall

_PAUSE_SECONDS: Final = 0.01
_PAUSE_MAX_SECONDS: Final = 0.2
_FORMERLY_UNKNOWN: Final = calls_with(Execution.HISTORY, Execution.UNREPLICATED)
_NEW_TASKS: Final = calls_with(Admission.NEW_TASKS)
_TARGET_SECONDS: Final = 0.5
"""The latency of enqueues above which further ones wait in the client."""
_IDENTIFY_SECONDS: Final = 0.1
_IS_CREATED: Final = attrgetter("created")
_NEEDS_IDEMPOTENCY_KEY: Final = frozenset({Enqueue, *NEEDS_IDEMPOTENCY_KEY})


class CallTransport(Protocol):
    """Executes a client's calls: `PerLoopTransport`, or a substitute for a cluster."""

    @property
    def is_closed(self) -> bool: ...

    @property
    def is_connected(self) -> bool: ...

    def call(self, call: Call, timeout: float) -> Coroutine[Any, Any, object]: ...

    async def close(self) -> None: ...


class FailedCall(NamedTuple):
    """The first attempt of a call, which failed on a direct connection. See `identify`."""

    address: Address
    error: RaftqError
    began_at: float
    is_new: bool
    key_source: IdempotencyKeySource | None


class _Attempts(Struct):
    """What the attempts of one call share."""

    has_wait: bool
    wait_ends_at: float
    idle: IdleTimeout | None
    given_up: int = 0
    unanswered: tuple[Connection, asyncio.Future[object]] | None = None
    """The latest request, if it timed out on a connection that is still open. The node may be
    forwarding it over a slow link, so a retry there waits for it instead of sending a copy."""

    def resume(self, connection: Connection) -> asyncio.Future[object] | None:
        """Return the reply to the unanswered request if it is on this connection, or abandon it."""
        if self.unanswered is None:
            return None
        (sent_on, reply), self.unanswered = self.unanswered, None
        if sent_on is connection:
            return reply
        reply.cancel()
        sent_on.abandon(reply)
        return None


def identify(
    call: Call, random: Random, clock: Callable[[], float]
) -> tuple[bool, IdempotencyKeySource | None]:
    """Return whether a call enqueues only brand-new ids, or else its keys if a retry needs one."""
    is_new = type(call) is Enqueue and task_ids.take_unsent([task.id for task in call.tasks])
    if is_new or type(call) not in _NEEDS_IDEMPOTENCY_KEY:
        return is_new, None
    return False, _new_key_source(random, clock)


def _new_key_source(random: Random, clock: Callable[[], float]) -> IdempotencyKeySource:
    return IdempotencyKeySource(new_idempotency_key(random.getrandbits), clock)


class ClusterTransport:
    """Executes calls on a cluster from one event loop, and owns that loop's connections.

    Args:
        endpoints: Selects nodes. It may be shared with other loops.
        name: The client's name in the nodes' logs.
        connect_seconds: How long a call without a wait is retried while no node is reachable, not
            counting DNS lookups. None means until its deadline.
    """

    def __init__(
        self,
        endpoints: Endpoints,
        name: str,
        random: Random,
        credentials: ClientCredentials,
        connect_seconds: float | None,
    ) -> None:
        self._endpoints = endpoints
        self._name = name
        self._random = random
        self._credentials = credentials
        self._connect_seconds = connect_seconds

        self._loop = asyncio.get_running_loop()
        self.connections: dict[Address, Connection] = {}
        self._attempt_timeouts: dict[Address, AttemptTimeouts] = {}
        """The timeouts of the newest connection to each address."""
        self._priority: dict[Address, PriorityConnection] = {}
        self._reported_leaders: dict[Address, object] = {}
        """The leader that the node at each address last reported on its newest connection."""
        self._leaderless: dict[Address, bool] = {}
        """Whether each node has reported no leader, and no attempt has failed there since."""
        self._opening: dict[Address, asyncio.Task[Connection]] = {}
        self._identifying: dict[asyncio.Task[None], None] = {}
        self.is_closed = False
        self._closed = asyncio.Event()
        """Ends the pauses between attempts."""
        self._window = CongestionWindow(_TARGET_SECONDS, math.inf, is_shared=True)

    def end(self) -> None:
        """Close all connections without waiting. Pending calls fail."""
        self.is_closed = True
        self._closed.set()
        for task in [*self._opening.values(), *self._identifying]:
            task.cancel()
        for second in self._priority.values():
            second.close()
        for connection in list(self.connections.values()):
            connection.close()

    async def close(self) -> None:
        """Close all connections. Pending calls fail immediately."""
        opening = [*self._opening.values(), *self._identifying]
        opening += [second.opening for second in self._priority.values() if second.opening]
        self.end()
        if opening:
            await asyncio.wait(opening)
        await asyncio.sleep(0)  # Let the transports call `connection_lost`.

    async def call(self, call: Call, timeout: float, first: FailedCall | None = None) -> object:
        """Execute a call within `timeout` seconds plus its own wait, and return the checked reply.

        With `first`, it continues a call whose first attempt was made elsewhere.

        Raises:
            RequestError: A node rejected the call, and no earlier attempt can have succeeded.
            UnavailableError: The call was not executed by the deadline.
            OutcomeUnknown: The call may have been executed. A read never raises this.
        """
        loop = self._loop
        dialling_since = loop.time()
        # The loop's clock may have another origin than that of `first`.
        began_at = dialling_since - (0 if first is None else monotonic() - first.began_at)
        wait_ms = call.wait_ms if may_wait(call) else 0
        wait_ends_at = began_at + wait_ms / 1_000
        deadline = wait_ends_at + timeout
        may_have_happened = is_resent() and type(call) in _NEW_TASKS
        # The purpose of a stale read is to take load off the leader.
        is_stale = getattr(call, "consistency", None) is Consistency.STALE
        if first is None:
            is_new, key_source = identify(call, self._random, loop.time)
        else:
            is_new, key_source = first.is_new, first.key_source
        attempts = 0
        shared = _Attempts(wait_ms != 0, wait_ends_at, idle_timeout(began_at, timeout))
        # These have no tracebacks, which would keep this frame and the payload in a cycle.
        last: RaftqError | None = None
        errors: dict[Address, RaftqError] = {}
        ends_at = deadline
        while True:
            if self.is_closed and first is None:
                raise closed_error(may_have_happened)
            ticket = reply = None
            if first is None and type(call) in _NEW_TASKS:
                # Only the cluster can resolve an unknown outcome, so such a retry never waits.
                now = loop.time() if attempts else began_at
                wait_seconds = (deadline - now) * WAIT_SHARE
                ticket = self._window.enter(1, now, wait_seconds, force=may_have_happened)
                if ticket.admitted is not None:
                    await self._until_admitted(ticket, ticket.admitted)
            if first is not None:
                address = first.address
            elif self._endpoints.outage is not None and (survivor := self._survivor_for(call)):
                address = survivor
            else:
                address = self._endpoints.choose(is_stale)
            try:
                if first is not None:
                    failed, first = first, None
                    raise failed.error
                key = None if key_source is None else key_source.idempotency_key(may_have_happened)
                if self._endpoints.outage is not None:
                    ends_at = min(deadline, self._give_up_at(call, began_at))
                reply = await self._attempt(address, call, ends_at, shared, key)
            except UnavailableError as error:
                error.with_traceback(None)
                if last is None or loop.time() < ends_at:
                    last = error  # A timeout caused by the deadline is less informative.
                    errors[address] = error
                self._learn_from(address, error)
                if is_unverified(error) and _is_long_poll(call):
                    self._warn_if_cut_off(errors)
                if ticket is not None and error.has_reason(ErrorReason.OVERLOADED):
                    self._window.back_off(ticket)
                if not may_have_happened:
                    if self._leaves_full_group(call, error, began_at):
                        raise
                    self._endpoints.reject_http_ports(address, error)
                    if key_source is not None and isinstance(error, QueueFull | RateLimited):
                        # The cluster may have stored this rejection as the response to the key.
                        key_source = _new_key_source(self._random, loop.time)
                if waits_for_name_server(address[0]):
                    dialling_since = loop.time()
            except OutcomeUnknown as error:
                if type(error) is OutcomeUnknown:
                    raise  # The cluster itself no longer knows the outcome.
                shared.given_up += 1
                if ticket is not None:
                    self._window.back_off(ticket)
                may_have_happened = may_have_happened or type(call) not in CHANGES_NOTHING
                if may_have_happened or last is None or loop.time() + EARLY_SECONDS < ends_at:
                    last = errors[address] = error.with_traceback(None)
                has_timed_out = isinstance(error, CommitTimeout)
                if not (has_timed_out and self._is_busy_leader(address, began_at)):
                    self._endpoints.failed(address)
                    self._attempt_failed(address, error)
            except (Forbidden, UnsupportedVersion, UnknownMethod, InternalError) as error:
                if not may_have_happened:
                    raise
                raise _retry_rejected(error) from error
            except Conflict as error:
                # A rejection is stored under the call's key, so it is final for attempts with it.
                is_in_doubt = may_have_happened if key_source is None else is_resent()
                is_enqueue = type(call) in _NEW_TASKS
                if not (is_in_doubt and is_enqueue and group_lacks_queue(error.message)):
                    raise
                last = _retry_rejected(error)  # The earlier request may arrive after the queue.
                if key_source is not None:
                    key_source = _new_key_source(self._random, loop.time)
            else:
                self._endpoints.succeeded(address)
                if self._endpoints.outage is not None and self._has_leader():
                    self._endpoints.outage = None  # Some reads also succeed without a leader.
                return checked_reply(call, reply, is_new)
            finally:
                if ticket is not None:
                    self._window.leave(ticket, loop.time(), reply is not None)
            pause = self._pause_seconds(attempts, last)
            attempts += 1
            is_disconnected = not may_have_happened and not self.connections
            ends_at = deadline
            stops_at = min(deadline, self._give_up_at(call, began_at))
            if is_disconnected and self._connect_seconds is not None and not _is_long_poll(call):
                stops_at = min(stops_at, dialling_since + self._connect_seconds)
            if loop.time() + pause >= stops_at and not self.is_closed:
                raise _final_error(
                    cluster_unreachable(self._endpoints.seeds, errors)
                    if is_disconnected
                    else _at_deadline(_dispute_among(errors) or last, may_have_happened),
                    is_unanswered_read=shared.given_up > 0 and type(call) in _FORMERLY_UNKNOWN,
                )
            await wait_at_most(self._closed, pause)

    async def _until_admitted(self, ticket: Ticket, admitted: asyncio.Future[bool]) -> None:
        """Wait until congestion control admits a call. Raise if overloaded or closed meanwhile."""
        try:
            # False means that it waited too long. Without a leader the call continues anyway, so
            # that it can outlast an election.
            if not await admitted and self._has_leader():
                raise overloaded(limits.RETRY_AFTER_MS)
            if self.is_closed:
                raise closed_error(may_have_happened=False)
        except BaseException:
            self._window.leave(ticket, self._loop.time(), has_succeeded=False)
            raise

    def _warn_if_cut_off(self, errors: dict[Address, RaftqError]) -> None:
        """Warn once every node has failed. A long poll would otherwise retry in silence."""
        if not self.connections and errors.keys() >= set(self._endpoints.known):
            self._endpoints.warn_of_cut_off(cluster_unreachable(self._endpoints.seeds, errors))

    def _leaves_full_group(self, call: Call, error: RaftqError, began_at: float) -> bool:
        """Return whether an enqueue stops waiting for capacity, in order to try another group."""
        is_full = type(call) in _NEW_TASKS and isinstance(error, FULL)
        has_waited = self._loop.time() - began_at >= full_wait_seconds()
        return is_full and has_waited and self._endpoints.is_one_of_several

    def _give_up_at(self, call: Call, began_at: float) -> float:
        """Return when a call fails early because its group is down, or infinity for never."""
        # A slow leader is no outage. A survivor can serve the call without a leader.
        if self._has_leader() or self._survivor_for(call) or not may_fail_fast(call):
            return math.inf
        now = self._loop.time()
        return max(now + self._endpoints.seconds_until_down, began_at + RECHECK_SECONDS)

    def _has_leader(self) -> bool:
        """Return whether a node that is connected and responsive reports a leader.

        The leader in `Endpoints` is only a hint for choosing a node: it remains when the node that
        reported it is gone, and nothing corrects it until another leader is elected.
        """
        return any(
            self._reported_leaders[address] and self._is_responsive(address)
            for address in self.connections
        )

    def _is_busy_leader(self, address: Address, since: float) -> bool:
        """Return whether a node still commits other calls, so that no other would be faster."""
        since = max(since, self._loop.time() - ATTEMPT_SECONDS / 2)
        return self._window.succeeded_at > since and self._endpoints.leads(address)

    def _is_responsive(self, address: Address) -> bool:
        # A live node answers the pings that are sent while a reply is due.
        alive_since = self._loop.time() - 2 * ATTEMPT_SECONDS
        connection = self.connections.get(address)
        return connection is not None and connection.last_received_at > alive_since

    def _survivor_for(self, call: Call) -> Address | None:
        """Return a node that can serve a call although the group's other calls fail there."""
        if self._endpoints.outage is None or needs_leader(call):
            return None
        if survivor := self._endpoints.survivor:
            return survivor
        # After a late handshake or a resignation, no attempt may have reached the survivor yet.
        untried = (address for address in self.connections if self._leaderless[address])
        return None if self._has_leader() else next(filter(self._is_responsive, untried), None)

    def _attempt_failed(self, address: Address, error: RaftqError) -> None:
        """Record a failure, and whether the node is a survivor: responsive, but with no leader."""
        is_survivor = (
            isinstance(error, NoLeader | NotLeader | CommitTimeout)
            and self._is_responsive(address)
            and not self._reported_leaders[address]
        )
        self._leaderless[address] = False
        self._endpoints.attempt_failed(address, is_survivor=is_survivor)

    def _learn_from(self, address: Address, error: UnavailableError) -> None:
        """Use a node's error to steer the next attempt."""
        if is_outage(error):
            self._attempt_failed(address, error)
        if isinstance(error, NotLeader):
            leader = error.facts.get("leader")
            self._endpoints.not_leader(address, leader if isinstance(leader, str) else None)
        elif isinstance(error, NoLeader | NotReady | ShuttingDown):
            self._endpoints.failed(address)

    def _pause_seconds(self, attempts: int, error: RaftqError) -> float:
        """Return a jittered backoff that is at least as long as the node's `retry_after_ms`."""
        advice_ms = error.facts.get("retry_after_ms")
        advised = advice_ms / 1_000 if isinstance(advice_ms, int) else 0.0
        return max(advised, 0.0) + backoff_seconds(attempts, self._random)

    async def _attempt(
        self,
        address: Address,
        call: Call,
        deadline: float,
        shared: _Attempts,
        idempotency_key: IdempotencyKey | None,
    ) -> object:
        """Send a call to one node, and wait for the reply until the attempt times out."""
        connection = self.connections.get(address)
        if connection is None or connection.is_lost:
            connection = await self._connected(address, deadline)
        timeouts = self._attempt_timeouts[address]
        if type(call) in PRIORITY_CALLS and connection.is_backlogged and not connection.is_lost:
            second = self._priority_connection(address, connection)
            if opened := await second.get((deadline - self._loop.time()) / 2):
                connection, timeouts = opened
        identity, cluster_id = self._endpoints.identity, connection.cluster_id
        if cluster_id != identity.cluster_id and not identity.accepts(address, cluster_id):
            connection.close()
            raise unreachable(address, "its cluster has been replaced")
        now, wait_ends_at = self._loop.time(), shared.wait_ends_at
        wait_left = wait_ends_at - now if wait_ends_at > now else 0.0
        if shared.has_wait:
            call = structs.replace(call, wait_ms=int(wait_left * 1_000))
        timeout_ms = int((deadline - now - wait_left) * 1_000)
        if not 1 <= timeout_ms <= limits.TIMEOUT_MS_MAX:
            timeout_ms = min(max(timeout_ms, 1), limits.TIMEOUT_MS_MAX)
        future = shared.resume(connection) if shared.unanswered else None
        if future is None:
            future = connection.call(call, timeout_ms, idempotency_key, shared.given_up)
        timeouts.track(future, now + wait_left, deadline, shared.given_up, shared.idle)
        try:
            return await future
        except (UnavailableError, OutcomeUnknown) as error:
            if connection.shares_link_with is not None and is_outage(error):
                connection.close()  # It may lead to another node than the main one, which works.
            elif isinstance(error, CommitTimeout):
                late = connection.keep_open(future, is_only_route=len(self.connections) == 1)
                shared.unanswered = None if late is None else (connection, late)
            raise
        finally:
            timeouts.untrack(future)
            del future  # Its exception refers to this frame, so both would keep the payload alive.

    def _priority_connection(self, address: Address, main: Connection) -> PriorityConnection:
        if address not in self._priority:
            connect = partial(
                open_connection,
                address,
                self._name,
                credentials=self._credentials,
                identity=self._endpoints.identity,
            )
            new_timeouts = partial(AttemptTimeouts, endpoints=self._endpoints, address=address)
            self._priority[address] = PriorityConnection(
                main, connect=connect, new_timeouts=new_timeouts
            )
        return self._priority[address]

    async def _connected(self, address: Address, deadline: float) -> Connection:
        """Return a connection. Concurrent calls to one address share the connection attempt."""
        opening = self._opening.get(address)
        if opening is None:
            opening = asyncio.create_task(self._open(address))
            self._opening[address] = opening
            opening.add_done_callback(lambda done: self._on_opened(address, done))
        await asyncio.wait([opening], timeout=deadline - self._loop.time())
        if not opening.done() or opening.cancelled():
            raise unreachable(address, f"{timeout_reason(address[0])} yet")
        return opening.result()

    def _on_opened(self, address: Address, done: asyncio.Task[Connection]) -> None:
        del self._opening[address]
        if not done.cancelled():
            done.exception()  # Retrieve it, in case every caller has left.

    async def _open(self, address: Address) -> Connection:
        # A notification can arrive in the same read as the handshake, and is newer than that.
        early: list[tuple[str, list[object]]] = []
        is_open = False

        def on_notification(method: str, params: list[object]) -> None:
            if not is_open:
                early.append((method, params))
            elif self._endpoints.identity.accepts(address, connection.cluster_id):
                self._on_notification(address, method, params)

        connection, hello = await open_connection(
            address,
            self._name,
            ATTEMPT_SECONDS,
            on_notification,
            lambda: self._on_lost(address),
            self._credentials,
            self._endpoints.identity,
        )
        if hello.has_groups:  # A notification may have been missed.
            self._on_notification(address, "groups", [])
        self.connections[address] = connection
        self._on_leader_reported(address, hello.leader)
        self._attempt_timeouts[address] = AttemptTimeouts(connection, self._endpoints, address)
        self._endpoints.learn(hello.nodes, hello.leader)
        if hello.leader != hello.node and self._endpoints.leads(address):
            self._endpoints.not_leader(address, hello.leader)  # It has stepped down in between.
        for method, params in early:
            self._on_notification(address, method, params)
        is_open = True
        if not hello.cluster_id and self._endpoints.needs_cluster_id:
            task = asyncio.create_task(self._identify(address, connection))
            self._identifying[task] = None
            task.add_done_callback(self._identifying.pop)
        return connection

    async def _identify(self, address: Address, connection: Connection) -> None:
        """Repeat the handshake with a starting node until it reports its cluster id.

        The client needs that id to verify that the other nodes belong to the same cluster.
        """
        with suppress(RaftqError):  # The next connection has its own handshake.
            while not connection.is_lost:
                if (hello := await connection.hello()).cluster_id:
                    self._endpoints.identity.admit(address, hello)
                    self._endpoints.learn(hello.nodes, hello.leader)
                    return
                await asyncio.sleep(_IDENTIFY_SECONDS)

    def _on_notification(self, address: Address, method: str, params: list[object]) -> None:
        self._endpoints.on_notification(address, method, params)
        if method == "leader" and params:
            self._on_leader_reported(address, params[0])
        if method == "groups" and (on_changed := self._endpoints.on_groups_changed) is not None:
            on_changed()

    def _on_leader_reported(self, address: Address, leader: object) -> None:
        self._reported_leaders[address] = leader
        self._leaderless[address] = not leader

    def _on_lost(self, address: Address) -> None:
        self.connections.pop(address, None)
        if (second := self._priority.pop(address, None)) is not None:
            second.close()
        self._endpoints.failed(address)


def backoff_seconds(attempts: int, random: Random) -> float:
    pause = min(_PAUSE_SECONDS * 2.0 ** min(attempts, 16), _PAUSE_MAX_SECONDS)
    return pause * (0.5 + random.random())


def checked_reply(call: Call, reply: object, is_new: bool) -> object:
    """Return the caller's reply, or raise InternalError if it has the wrong number of items."""
    if type(reply) is Enqueued:  # A `match` statement here took a tenth of the time of a call.
        sent = call.tasks if type(call) is Enqueue else list(new_tasks(cast(EnqueueParts, call)))
        if len(sent) != len(reply.tasks):
            raise InternalError(WRONG_ITEM_COUNT)
        if is_new and not all(map(_IS_CREATED, reply.tasks)):
            # If a task with a brand-new id exists, an earlier attempt of this call made it.
            return structs.replace(
                reply, tasks=list(map(_created, sent, reply.tasks, strict=False))
            )
    elif type(reply) is Settled:
        items = getattr(call, "items", None) or getattr(call, "ids", [call])
        if len(items) != len(reply.items):
            raise InternalError(WRONG_ITEM_COUNT)
    return reply


def _created(new: NewTask, answer: EnqueuedTask) -> EnqueuedTask:
    """Reconstruct the first attempt's reply. With options, only the current state is known."""
    if answer.created or answer.id != new.id:
        return answer
    state = answer.state
    if new.options is None and not new.not_before_at_ms:
        state = TaskState.SCHEDULED if new.delay_ms else TaskState.READY
    return EnqueuedTask(answer.id, state, True)


def closed_error(may_have_happened: bool) -> RaftqError:
    """Return the error for a call on a closed client."""
    if may_have_happened:
        return ConnectionLost("this client was closed before the reply arrived")
    return InvalidRequest("this client is closed")


def _retry_rejected(error: RaftqError) -> CommitTimeout:
    """Return the error for a retry that was rejected after an attempt with an unknown outcome.

    Every node rejects an invalid call, but tokens and versions can differ between nodes, and a
    group can get a queue that it lacked. Such a rejection does not prove that the earlier attempt
    has failed.
    """
    return CommitTimeout(f"an earlier attempt may have succeeded; the retry was rejected: {error}")


def _is_long_poll(call: Call) -> bool:
    """Return whether a call outlasts an outage. Values and feeds do so only with a wait."""
    return call.wait_ms > 0 if isinstance(call, ValuesCall | FeedRead) else may_wait(call)


def _dispute_among(errors: dict[Address, RaftqError]) -> RaftqError | None:
    """Return a node's report of a dispute, which explains more than a node that is down."""
    return next((x for x in errors.values() if x.has_reason(ErrorReason.STATE_DISPUTED)), None)


class UnansweredRead(NoLeader, CommitTimeout, ConnectionLost):
    """A read of the history or of findings got no reply. Releases have raised each base class."""


def _final_error(error: RaftqError, is_unanswered_read: bool) -> RaftqError:
    if is_unanswered_read and isinstance(error, NoLeader):
        return UnansweredRead(error.message, **error.facts)
    return error


def _at_deadline(last: RaftqError, may_have_happened: bool) -> RaftqError:
    """Return the final error, which is `OutcomeUnknown` exactly if an attempt may have
    succeeded."""
    if may_have_happened and not isinstance(last, OutcomeUnknown):
        return CommitTimeout(
            f"no reply before the deadline; an earlier attempt may have succeeded ({last.message})"
        )
    if isinstance(last, OutcomeUnknown) and not may_have_happened:
        return NoLeader(f"no node answered before the deadline ({last.message})")
    return copy(last)  # The caller's frame refers to `last`, which must not get a traceback.
