"""The blocking client behaves like the asyncio client and is thread-safe."""

import asyncio
import inspect
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from tests.support.fakes.fake_node import Received, Silent, success
from tests.support.fakes.node_thread import node
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.client import AsyncClient, Client
from raftq.protocol.commands import Enqueue
from raftq.protocol.errors import Conflict, ConnectionLost, InvalidRequest
from raftq.protocol.replies import Reply, TaskStatus

FOREIGN = {"run"}
"""The methods that only `Client` has."""


def public(cls: type) -> dict[str, object]:
    # The alternative constructor `over` differs between the clients.
    names = [name for name in dir(cls) if not name.startswith("_") and name != "over"]
    members = {name: getattr(cls, name) for name in names}
    return {name: value for name, value in members.items() if callable(value)}


def test_both_clients_have_the_same_methods() -> None:
    assert set(public(Client)) - FOREIGN == set(public(AsyncClient))


@pytest.mark.parametrize("name", [*sorted(public(AsyncClient)), "__init__"])
def test_a_method_takes_the_same_arguments_in_both_clients(name: str) -> None:
    asynchronous = inspect.signature(getattr(AsyncClient, name))
    blocking = inspect.signature(getattr(Client, name))
    names = [each for each in asynchronous.parameters if each not in ("random", "wall_ms")]
    assert list(blocking.parameters) == names
    for parameter in names:
        assert blocking.parameters[parameter] == asynchronous.parameters[parameter]
    if name == "tasks":
        assert (asynchronous.return_annotation, blocking.return_annotation) == (
            AsyncIterator[TaskStatus],
            Iterator[TaskStatus],
        )
    elif name == "group":
        assert (asynchronous.return_annotation, blocking.return_annotation) == (
            "AsyncClient",
            "Client",
        )
    else:
        assert blocking.return_annotation == asynchronous.return_annotation


def test_a_blocking_method_returns_the_answer_and_raises_the_error() -> None:
    with node() as address, Client(address) as client:
        assert client.enqueue("q", b"x").created
        assert client.new_task(b"x").id < client.new_id()
    with node(Conflict("other")) as address, Client(address) as client, pytest.raises(Conflict):
        client.enqueue("q", b"x")


def test_invalid_arguments_are_rejected_at_once_without_affecting_other_calls() -> None:
    errors: list[str] = []
    with node() as address, Client(address) as client:

        def call_wrongly() -> None:
            try:
                client.enqueue("q")  # type: ignore[call-arg] # pyright: ignore[reportCallIssue]
            except TypeError as error:
                errors.append(str(error))

        caller = threading.Thread(target=call_wrongly, daemon=True)
        caller.start()
        caller.join(10)
        assert not caller.is_alive(), "it waits for a call that was never made"
        assert client.enqueue("q", b"x").created
    assert len(errors) == 1
    assert "payload" in errors[0]


def test_threads_share_a_client() -> None:
    with node() as address, Client(address) as client, ThreadPoolExecutor(16) as pool:
        ids = [uuid4() for _ in range(300)]
        calls = [pool.submit(client.enqueue, "q", b"x", id=each) for each in ids]
        assert [call.result(20).id for call in calls] == [each.bytes for each in ids]


def test_ids_made_on_many_threads_differ() -> None:
    with Client("127.0.0.1:1") as client, ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(lambda: [client.new_id() for _ in range(500)]) for _ in range(16)]
        assert len({each for call in calls for each in call.result(20)}) == 16 * 500


def test_closed_client_rejects_calls_and_close_is_idempotent() -> None:
    with node() as address:
        client = Client(address)
        client.enqueue("q", b"x")
        client.close()
        client.close()
        with pytest.raises(InvalidRequest, match="closed"):
            client.enqueue("q", b"x")


def test_a_client_that_was_never_used_closes() -> None:
    Client("127.0.0.1:1").close()


def test_any_thread_may_close_a_closed_client() -> None:
    client = Client("127.0.0.1:1")
    client.close()
    with ThreadPoolExecutor(
        1
    ) as thread:  # The system is likely to reuse the id of the thread that ended.
        thread.submit(client.close).result(10)


def test_close_ends_the_calls_of_other_threads() -> None:
    with node(Silent()) as address:
        client = Client(address)
        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(client.enqueue, "q", b"x", timeout=120) for _ in range(4)]
            while client.run(_open_calls) < 5:  # The count includes this call.
                time.sleep(0.005)
            client.close()
            for call in calls:
                with pytest.raises((ConnectionLost, InvalidRequest)):
                    call.result(20)


async def _open_calls(_: AsyncClient) -> int:
    return len(asyncio.all_tasks())


def test_calls_that_race_with_close_end_and_never_hang() -> None:
    with node() as address:
        for _ in range(20):
            client = Client(address)
            with ThreadPoolExecutor(4) as pool:
                calls = [pool.submit(client.queue, "q") for _ in range(8)]
                client.close()
                for call in calls:
                    error = call.exception(20)
                    assert error is None or isinstance(error, InvalidRequest | ConnectionLost)


def test_blocking_call_on_the_clients_own_thread_is_rejected() -> None:
    with node() as address, Client(address) as client:

        async def within(_: AsyncClient) -> None:
            with pytest.raises(InvalidRequest, match="own thread"):
                client.enqueue("q", b"x")
            with pytest.raises(InvalidRequest, match="own thread"):
                client.close()

        client.run(within)
        assert client.enqueue("q", b"x").created


class Dropped:
    """An object that makes a call from its finalizer."""

    def __init__(self, call: Callable[[], object]) -> None:
        self._call = call

    def __del__(self) -> None:
        self._call()


def test_finalizer_on_the_clients_thread_can_make_calls() -> None:
    queues: list[str] = []

    def note(received: Received) -> Reply:
        assert isinstance(received.call, Enqueue)
        queues.extend(received.call.queue for _ in received.call.tasks)
        return success(received)

    async def drop(_: AsyncClient) -> None:
        Dropped(lambda: client.enqueue("dropped", b"x"))
        weakref.finalize(Dropped(int), client.enqueue, "finalized", b"x")

    with node(note) as address, Client(address) as other:
        with Client(address) as client:
            client.run(drop)
            other.run(drop)
        assert sorted(queues) == ["dropped", "dropped", "finalized", "finalized"]


def test_failed_call_of_a_finalizer_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def drop(_: AsyncClient) -> None:
        Dropped(lambda: client.enqueue("q", b"x"))

    with node(Conflict("other")) as address, Client(address) as client:
        client.run(drop)
    (record,) = caplog.records
    assert (record.message, vars(record)["error"]) == ("call_of_dropped_object_failed", "other")


def test_finalizer_on_the_clients_thread_can_close_it() -> None:
    async def drop(_: AsyncClient) -> None:
        Dropped(client.close)

    with node() as address, Client(address) as client:
        client.run(drop)
        with pytest.raises(InvalidRequest, match="closed"):
            client.enqueue("q", b"x")


def test_system_exit_in_a_call_affects_only_its_caller() -> None:
    async def leave(_: AsyncClient) -> None:
        sys.exit(3)

    with node() as address, Client(address) as client:
        with pytest.raises(SystemExit):
            client.run(leave)
        assert client.enqueue("q", b"x").created


def test_invalid_address_is_rejected_before_a_thread_starts() -> None:
    before = threading.active_count()
    with pytest.raises(InvalidRequest):
        Client("nowhere:x")
    assert threading.active_count() == before


PROGRAM = """
import gc, sys
from raftq.client import Client
client = Client(sys.argv[1])
client._thread.loop.slow_callback_duration = 60.0  # Else a busy machine is a warning.
assert client.enqueue("q", b"x").created
{end}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "end",
    ["client.close()", "", "del client; gc.collect()", "raise SystemExit(0)"],
    ids=["closed", "left open", "dropped", "exit"],
)
def test_a_program_ends_without_a_warning(end: str) -> None:
    with node() as address:
        ended = subprocess.run(
            [*STRICT_PYTHON, "-c", PROGRAM.format(end=end), address],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert (ended.returncode, ended.stdout, problems(ended.stderr)) == (0, "", "")


def test_interrupting_a_caller_cancels_its_call() -> None:
    program = """
import asyncio, signal, sys, threading, time
from raftq.client import Client
from raftq.client.thread_bridge import wait_for_lock

client = Client(sys.argv[1], timeout="1h")
main = threading.main_thread().ident

async def interrupt_and_call(calls):
    while sys._current_frames()[main].f_code is not wait_for_lock.__code__:
        await asyncio.sleep(0.005)
    signal.pthread_kill(main, signal.SIGINT)
    await calls.queue("q")

signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    client.run(interrupt_and_call)
except KeyboardInterrupt:
    print("interrupted")
while asyncio.all_tasks(client._thread.loop):
    time.sleep(0.01)
print("ended")
client.close()
"""
    with node(Silent()) as address:
        ended = subprocess.run(
            [*STRICT_PYTHON, "-c", program, address],
            capture_output=True,
            text=True,
            timeout=100,
        )
    assert (ended.stdout, problems(ended.stderr)) == ("interrupted\nended\n", "")
