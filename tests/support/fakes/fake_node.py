"""Scripted nodes that speak the native protocol.

A `FakeNode` uses the next action in its `script` for each call. When the script is empty it uses
`fallback`, which returns success by default.
"""

import asyncio
import contextlib
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from types import TracebackType
from typing import TypeAlias, TypeVar
from unittest.mock import patch

import msgspec
from tests.support.fakes.skipped_waits import SkippingLoop

from raftq.client.transport import retries
from raftq.protocol.calls import (
    AddMember,
    AnnounceWorker,
    Call,
    ClusterCall,
    LeaseCall,
    PayloadCall,
    QueueCall,
    QueuesCall,
    ReadCall,
    RemoveMember,
    ResultCall,
    SchedulesCall,
    SettingsCall,
    TaskCall,
    TasksCall,
    TransferLeadership,
    WhyCall,
)
from raftq.protocol.commands import (
    Ack,
    Cancel,
    Confirm,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    Enqueue,
    EnqueueParts,
    Extend,
    Fail,
    Requeue,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    Sweep,
)
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import TaskState
from raftq.protocol.options import Quota
from raftq.protocol.replies import (
    ClusterStatus,
    Done,
    Enqueued,
    EnqueuedTask,
    HelloReply,
    Leased,
    NodeStatus,
    QueueList,
    QueueStatus,
    Reply,
    ScheduleList,
    Settings,
    Settled,
    SettledTask,
    Swept,
    TaskPage,
    TaskPayload,
    TaskStatus,
    Why,
)
from raftq.protocol.stacks import ReportStacks
from raftq.protocol.wire import codec
from raftq.protocol.wire.requests import Request, RequestReader, call_of, read_request

T = TypeVar("T")


@dataclass(frozen=True)
class Received:
    method: str
    timeout_ms: int
    call: Call
    at: float
    call_id: int


class Silent:
    """Never answer."""


class Break:
    """Close the connection without an answer."""


@dataclass(frozen=True)
class Raw:
    """Send these bytes instead of a response."""

    data: bytes


Action: TypeAlias = Reply | RaftqError | Silent | Break | Raw | list[object]
"""What to do with a call. A list is sent unchecked as the result of the response."""
Script: TypeAlias = Action | Callable[[Received], Action | Awaitable[Action]]


def success(received: Received) -> Reply:
    match received.call:
        case LeaseCall():
            return Leased([])
        case Ack(items=items):
            return Settled([SettledTask(TaskState.DONE) for _ in items])
        case Fail(items=items) | Requeue(items=items):
            return Settled([SettledTask(TaskState.READY) for _ in items])
        case Extend(items=items):
            return Settled([SettledTask(TaskState.LEASED) for _ in items])
        case Enqueue(tasks=tasks):
            return Enqueued([EnqueuedTask(task.id, TaskState.READY, True) for task in tasks])
        case EnqueueParts(parts=parts):
            ids = [task.id for part in parts for task in part.tasks]
            return Enqueued([EnqueuedTask(each, TaskState.READY, True) for each in ids])
        case ClusterCall() | AddMember() | RemoveMember() | TransferLeadership():
            return ClusterStatus("c", "n1", "n1", 1, 1, 1, "", [])
        case SetQueue() | SetLimit() | SetQuota() | SetSchedule() | DeleteSchedule():
            return Done(True)
        case AnnounceWorker() | ReportStacks() | DeleteQueue():
            return Done(True)
        case Cancel(ids=ids):
            return Settled([SettledTask(TaskState.CANCELLED) for _ in ids])
        case Confirm(ids=ids):
            return Settled([SettledTask(TaskState.READY) for _ in ids])
        case Edit():
            return Settled([SettledTask(TaskState.SCHEDULED)])
        case Sweep():
            return Swept(0, None, 1)
        case read:
            return _found(read)


def _found(call: ReadCall) -> Reply:
    """Respond to a query as an empty cluster would."""
    match call:
        case TaskCall(task_id=task_id) | ResultCall(task_id=task_id):
            return task_status(task_id)
        case QueueCall(queue=queue):
            return QueueStatus(queue, 0, {})
        case TasksCall():
            return TaskPage([], 0, None)
        case WhyCall(task_id=task_id):
            return Why(task_id, TaskState.READY, [])
        case PayloadCall(task_id=task_id):
            return TaskPayload(task_id, b"payload")
        case QueuesCall():
            return QueueList([])
        case SettingsCall():
            return Settings(Quota(), [])
        case SchedulesCall():
            return ScheduleList([])


def task_status(
    task_id: bytes, state: TaskState = TaskState.READY, result: bytes | None = None
) -> TaskStatus:
    """Return the status of a task of queue `q`."""
    return TaskStatus(task_id, "q", state, 5, 0, 0, 0, 5, None, result, [], 0, 0, None)


@dataclass
class FakeNode:
    """One scripted node. `received` has every call, `hellos` counts greetings."""

    id: str
    script: deque[Script] = field(default_factory=deque[Script])
    fallback: Script = success
    hello: Script | None = None
    """None sends the cluster's normal greeting."""
    received: list[Received] = field(default_factory=list[Received])
    hellos: int = 0
    connections: int = 0
    port: int = 0
    host: str = "127.0.0.1"
    name: str = ""
    """The host name that the node advertises, if it differs from its address."""
    tls: ssl.SSLContext | None = None
    tokens: list[object] = field(default_factory=list[object])
    """The fields of each hello after the version and the name."""
    _cluster: "FakeCluster | None" = None
    _server: asyncio.Server | None = None
    _writers: set[asyncio.StreamWriter] = field(default_factory=set[asyncio.StreamWriter])
    _tasks: set[asyncio.Task[None]] = field(default_factory=set[asyncio.Task[None]])

    @property
    def address(self) -> str:
        return f"{self.name or self.host}:{self.port}"

    @property
    def calls(self) -> list[Call]:
        return [each.call for each in self.received]

    async def start(self, cluster: "FakeCluster") -> None:
        """Start listening, on the same port as before if it was stopped."""
        self._cluster = cluster
        self._server = await asyncio.start_server(
            self._on_connected, self.host, self.port, ssl=self.tls
        )
        self.port = self._server.sockets[0].getsockname()[1]

    async def stop(self) -> None:
        """Close the port and every connection."""
        server, self._server = self._server, None
        if server is not None:
            await _close(server)
        self.break_connections()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)  # Let the transports close their sockets.

    def break_connections(self) -> None:
        """Reset every connection."""
        for writer in list(self._writers):
            writer.transport.abort()

    @property
    def is_connected(self) -> bool:
        return bool(self._writers)

    def send(self, data: bytes) -> None:
        """Send bytes to every client, whatever they are."""
        for writer in self._writers:
            writer.write(data)

    def push(self, method: str, params: list[object]) -> None:
        """Send a notification to every client."""
        self.send(codec.encode([2, method, params]))

    def _on_connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Take over a connection synchronously, because a task can be cancelled before it starts.

        The garbage collector would report an unclosed transport in a later test.
        """
        if self._server is None:
            writer.transport.abort()
            return
        self._writers.add(writer)
        self.connections += 1
        task = asyncio.create_task(self._serve(reader, writer))
        self._tasks.add(task)
        task.add_done_callback(lambda done: self._on_served(done, writer))

    def _on_served(self, task: "asyncio.Task[None]", writer: asyncio.StreamWriter) -> None:
        self._tasks.discard(task)
        self._writers.discard(writer)
        writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests = RequestReader()
        with contextlib.suppress(ConnectionError, asyncio.CancelledError):
            while data := await reader.read(65_536):
                for raw in requests.feed(data):
                    self._handle(read_request(raw), writer)

    def _handle(self, request: Request, writer: asyncio.StreamWriter) -> None:
        call_id, method = request.call_id, bytes(request.method)
        if method == codec.encode("hello"):
            self.hellos += 1
            self.tokens.append(msgspec.msgpack.decode(request.params, type=list[object])[2:])
            assert self._cluster is not None
            greeting = self._cluster.greeting(self.id) if self.hello is None else None
            if greeting is not None:
                writer.write(codec.encode([1, call_id, None, greeting]))
            else:
                assert self.hello is not None and not callable(self.hello)
                _perform(self.hello, call_id, writer)
            return
        name, timeout_ms, call = call_of(method, request.params)
        now = asyncio.get_running_loop().time()
        received = Received(name, timeout_ms, call, now, call_id)
        self.received.append(received)
        # A worker announces itself concurrently, at no fixed point in the script.
        is_aside = isinstance(call, AnnounceWorker | ReportStacks)
        step = self.script.popleft() if self.script and not is_aside else self.fallback
        task = asyncio.create_task(_answer(step, received, writer))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


async def _close(server: asyncio.Server) -> None:
    """Close a server after the connections that are being accepted have become transports.

    Without the server, asyncio cannot create a transport and leaks the accepted socket.
    """
    loop = asyncio.get_running_loop()
    for each in server.sockets:
        loop.remove_reader(each.fileno())
    for _ in range(3):
        await asyncio.sleep(0)
    server.close()


async def _answer(step: Script, received: Received, writer: asyncio.StreamWriter) -> None:
    outcome = step(received) if callable(step) else step
    action = await outcome if isinstance(outcome, Awaitable) else outcome
    _perform(action, received.call_id, writer)


def _perform(action: Action, call_id: int, writer: asyncio.StreamWriter) -> None:
    match action:
        case Silent():
            pass
        case Break():
            writer.transport.abort()
        case Raw(data=data):
            writer.write(data)
        case RaftqError():
            writer.write(codec.encode([1, call_id, codec.error_to_wire(action), None]))
        case _:
            writer.write(codec.encode([1, call_id, None, action]))


class FakeCluster:
    """Several scripted nodes that report the same membership. Use it in `async with`."""

    def __init__(self, size: int = 3, leader: str | None = "n1") -> None:
        self.nodes = [FakeNode(f"n{number}") for number in range(1, size + 1)]
        self.leader = leader
        self.cluster_id = "c"

    async def __aenter__(self) -> "FakeCluster":
        for node in self.nodes:
            await node.start(self)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for node in self.nodes:
            await node.stop()
        with contextlib.suppress(Exception):
            await asyncio.sleep(0)

    def __getitem__(self, node_id: str) -> FakeNode:
        return next(node for node in self.nodes if node.id == node_id)

    @property
    def addresses(self) -> str:
        return ",".join(node.address for node in self.nodes)

    @property
    def calls(self) -> list[Call]:
        return [call for node in self.nodes for call in node.calls]

    def greeting(self, node_id: str) -> HelloReply:
        nodes = [NodeStatus(node.id, node.address, "", "", "follower", True) for node in self.nodes]
        return HelloReply(1, node_id, self.cluster_id, self.leader, nodes)


def _repeatable_backoff():
    """Give the client's retries the same jitter in every run of a test.

    Otherwise the last retry sometimes starts a millisecond before the deadline. Its reply is then
    too late, and a write reports an unknown outcome instead of the node's rejection.
    """
    seeded, original = Random(0), retries.backoff_seconds
    return patch.object(retries, "backoff_seconds", lambda attempts, _: original(attempts, seeded))


def run(main: Callable[[], Awaitable[T]], *, skips_waits: bool = True) -> T:
    """Run a test's coroutine, and fail if the loop logs an error.

    With `skips_waits`, timers take no real time; see `SkippingLoop`.
    """
    problems: list[dict[str, object]] = []

    async def watched() -> T:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: problems.append(context))
        async with asyncio.timeout(60):
            result = await main()
        await asyncio.sleep(0)
        return result

    loop_factory = SkippingLoop if skips_waits else None
    with _repeatable_backoff(), asyncio.Runner(loop_factory=loop_factory) as runner:
        result = runner.run(watched())
    assert problems == [], problems
    return result


def run_in_real_time(main):
    """Run a test that talks to other processes, and therefore needs real time."""
    return run(main, skips_waits=False)


def slowly(
    delay: float, then: Action | Callable[[Received], Action]
) -> Callable[[Received], Awaitable[Action]]:
    """Return a step of a script that does something after a while."""

    async def answer(received: Received) -> Action:
        await asyncio.sleep(delay)
        return then(received) if callable(then) else then

    return answer


def enqueued_ids(cluster: FakeCluster) -> list[bytes]:
    """Return the id of the first task of every enqueue that arrived, including retries."""
    return [call.tasks[0].id for call in cluster.calls if isinstance(call, Enqueue)]
