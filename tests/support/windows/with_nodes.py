"""What Windows can do with a cluster. These tests run on Windows, or in its imitation.

RAFTQ_ADDRESSES names the cluster, for which a worker on another platform serves `shop.app`.
"""

import asyncio
import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.windows import shop
from tests.support.windows.commands import python, raftq

from raftq import AsyncClient, Client, Forbidden, TaskFailed

TIMEOUT = "60s"


@pytest.fixture(autouse=True)
def _close_app():
    yield
    shop.app.close()


def test_every_kind_of_task_is_enqueued_and_returns_its_result():
    jobs = [shop.add.enqueue(1, 2), shop.greet.enqueue("Ada"), shop.square.enqueue(3)]
    jobs += [shop.measure.enqueue("four"), order := shop.checkout.enqueue(-7)]
    assert order.latest("total", int, timeout=TIMEOUT) == 7
    order.signal("paid", "by card")
    assert shop.app.gather(jobs, TIMEOUT) == [3, "→ Ada", 9, 4, "by card"]
    assert [item.value for item in jobs[1].feed()] == ["Ada"]
    with pytest.raises(TaskFailed, match="größe"):
        shop.reject.enqueue().result(TIMEOUT)


def test_async_code_enqueues_and_reads_results_and_feeds():
    async def greet():
        jobs = [await shop.greet.aenqueue(name) for name in ("Ada", "Bob")]
        assert [item.value async for item in jobs[0].afeed()] == ["Ada"]
        assert await jobs[0].aresult(TIMEOUT) == "→ Ada"
        assert await shop.app.agather(jobs, TIMEOUT) == ["→ Ada", "→ Bob"]
        await shop.app.aclose()

    asyncio.run(greet())


def test_one_thread_and_many_threads_make_calls():
    def add(number):
        return shop.add.enqueue(number, 10).result(TIMEOUT)

    assert list(map(add, range(10))) == list(range(10, 20))
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(add, range(10, 30))) == list(range(20, 40))


def test_clients_send_large_payloads_and_need_their_token():
    payload = bytes(range(256)) * 8_000

    async def lease():
        async with AsyncClient(timeout=TIMEOUT) as client:
            return await client.lease("raw", worker="windows", wait=TIMEOUT)

    with Client(timeout=TIMEOUT) as client:
        client.enqueue("raw", payload)
    assert [task.payload for task in asyncio.run(lease())] == [payload]
    with Client(token="wrong") as client, pytest.raises(Forbidden):
        client.enqueue("raw", b"")


def test_a_blocking_client_leaves_the_wakeup_socket_of_signals_alone():
    shop.add.enqueue(0, 0)
    assert signal.set_wakeup_fd(-1) == -1


def test_django_enqueues():
    assert python("-m", "tests.support.windows.manage", "enqueue") == "READY 2\n"


def test_commands_print_utf_8():
    task = json.loads(raftq("enqueue", "commands", "→ größe", "--json"))
    assert "→ größe" in raftq("task", "show", task["id"])
    assert "commands" in raftq("queue", "list")
    raftq("cluster", "status")
