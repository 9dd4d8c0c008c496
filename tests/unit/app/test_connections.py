"""How an App finds its cluster, identifies itself and shares connections."""

import asyncio
import gc
import weakref
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous, in_virtual_time, now, until
from tests.support.fakes.fake_node import Action, FakeCluster, Received, success

from raftq.client import AsyncClient, Client
from raftq.client.transport.credentials import DEFAULT_ADDRESSES
from raftq.protocol.errors import InvalidRequest, NoLeader
from raftq.worker import App


@pytest.fixture(autouse=True)
def no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("RAFTQ_ADDRESSES", "RAFTQ_TOKEN", "RAFTQ_TOKEN_FILE", "RAFTQ_TLS_CA"):
        monkeypatch.delenv(name, raising=False)


def use(app: App) -> None:
    """Call the App's cluster from blocking code."""
    app.access.run(lambda client: client.cluster())


async def ause(app: App) -> None:
    """Call the App's cluster from the running loop."""
    await (await app.access.client()).cluster()


def test_the_environment_is_read_on_first_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body() -> None:
        app = App()
        async with FakeCluster(1) as cluster:
            monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
            monkeypatch.setenv("RAFTQ_TOKEN", "rq_environment")
            await asyncio.to_thread(use, app)
            await ause(app)
            assert cluster["n1"].tokens == [["rq_environment"]] * 2
            await app.aclose()

    asyncio.run(body())


def test_arguments_override_the_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def body() -> None:
        async with FakeCluster(1) as cluster:
            monkeypatch.setenv("RAFTQ_ADDRESSES", "127.0.0.1:1")
            monkeypatch.setenv("RAFTQ_TOKEN", "rq_environment")
            app = App(cluster.addresses, token="rq_given")
            await ause(app)
            assert cluster["n1"].tokens == [["rq_given"]]
            await app.aclose()

    asyncio.run(body())
    with pytest.raises(InvalidRequest, match=r"tls_ca is .*missing"):
        use(App("127.0.0.1:1", tls_ca=tmp_path / "missing"))


def test_the_default_addresses_are_those_of_raftq_dev(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body() -> None:
        async with FakeCluster(1) as cluster:
            monkeypatch.setattr(
                "raftq.client.transport.credentials.DEFAULT_ADDRESSES", cluster.addresses
            )
            async with App() as app:
                await ause(app)

    assert DEFAULT_ADDRESSES.startswith("127.0.0.1:7601,")
    asyncio.run(body())


def test_without_a_cluster_an_enqueue_fails_soon_and_names_the_addresses() -> None:
    app = App("127.0.0.1:1,[::1]:1", connect_timeout="200ms", timeout="1h")
    task = app.task(name="lonely")(lambda: None)
    with pytest.raises(NoLeader, match=r"no node can be reached at 127\.0\.0\.1:1, \[::1\]:1 \("):
        task.enqueue()
    with pytest.raises(NoLeader, match="no node can be reached"):
        asyncio.run(task.aenqueue())
    app.close()


@in_virtual_time
async def test_a_reachable_cluster_gets_the_full_request_timeout() -> None:
    async with FakeCluster(1) as cluster:
        app = App(cluster.addresses, connect_timeout="1ms", timeout="300ms")
        await ause(app)
        cluster["n1"].fallback = NoLeader("an election")
        began = now()
        with pytest.raises(NoLeader, match="an election"):
            await ause(app)
        assert now() - began > 0.06  # It gives up before a pause of up to 240 ms.
        await app.aclose()


@asynchronous
async def test_one_loop_has_one_client_and_all_threads_share_another() -> None:
    async with FakeCluster(1) as cluster:
        app = App(cluster.addresses)
        await asyncio.gather(*(ause(app) for _ in range(5)))
        assert await app.access.client() is await app.access.client()
        assert cluster["n1"].hellos == 1
        await asyncio.gather(*(asyncio.to_thread(use, app) for _ in range(5)))
        assert cluster["n1"].hellos == 2
        await app.aclose()
        await app.aclose()
        await until(lambda: not cluster["n1"].is_connected)


@asynchronous
async def test_exiting_the_app_does_not_abort_calls_of_other_threads() -> None:
    async with FakeCluster(1) as cluster:
        app = App(cluster.addresses)

        def enter() -> None:
            with app:
                use(app)

        answers = asyncio.Event()

        async def late(received: Received) -> Action:
            await answers.wait()
            return success(received)

        cluster["n1"].fallback = late
        waiting = asyncio.create_task(asyncio.to_thread(use, app))
        await until(lambda: len(cluster.calls) == 1)
        await asyncio.to_thread(app.__exit__, None, None, None)
        cluster["n1"].fallback = success
        await asyncio.to_thread(enter)
        assert not waiting.done()
        answers.set()
        await waiting
        await until(lambda: not cluster["n1"].is_connected)


@asynchronous
async def test_a_closed_app_connects_again_when_it_is_used() -> None:
    async with FakeCluster(1) as cluster:
        app = App(cluster.addresses)
        async with app:
            await ause(app)
        before = await app.access.client()
        await app.aclose()
        await ause(app)
        assert await app.access.client() is not before
        await app.aclose()


def test_clients_of_closed_loops_are_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a server with one loop per request would leak a client per request."""
    app = App()
    clients: list[weakref.ref[AsyncClient]] = []

    async def request() -> None:
        async with FakeCluster(1) as cluster:
            monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
            await ause(app)
            clients.append(weakref.ref(await app.access.client()))

    for _ in range(4):
        asyncio.run(request())
    gc.collect()
    assert [client() is None for client in clients[:-1]] == [True] * 3


@asynchronous
async def test_new_clients_belong_to_the_caller() -> None:
    async with FakeCluster(1) as cluster:
        app = App(cluster.addresses)

        def block() -> None:
            with app.new_client() as mine:
                assert isinstance(mine, Client)
                mine.cluster()
            with app:
                use(app)  # Closing the caller's clients does not affect the App.

        await asyncio.to_thread(block)
        async with app.new_async_client("worker") as client:
            await client.cluster()
        await app.aclose()
