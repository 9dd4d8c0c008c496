"""The library is reentrant from signal handlers and `__del__` methods."""

from tests.support.fakes.node_thread import node
from tests.support.faults.entered_again import enter_again

from raftq.client import Client, InvalidRequest
from raftq.worker import App

OF_IDS = ("raftq.client.methods.base", "raftq.common.uuid7", "raftq.client.transport.task_ids")
OF_CALLS = (
    "raftq.client.blocking_client",
    "raftq.client.loop_thread",
    "raftq.client.thread_bridge",
)


def test_a_task_can_be_enqueued_in_the_middle_of_making_ids() -> None:
    made: list[bytes] = []
    with node() as address, Client(address) as client:

        def enqueue() -> None:
            made.append(client.enqueue("q", b"x").id)  # Its id is made on the client's thread.

        assert enter_again(lambda: made.append(client.new_id()), enqueue, OF_IDS) > 50
        assert enter_again(lambda: made.extend(client._client._ids.many(3)), enqueue, OF_IDS) > 50  # pyright: ignore[reportPrivateUsage]
    assert len(set(made)) == len(made)


def test_a_task_can_be_enqueued_in_the_middle_of_a_call() -> None:
    with node() as address, Client(address) as client:

        def enqueue() -> None:
            assert client.enqueue("q", b"x").created

        assert enter_again(enqueue, enqueue, OF_CALLS) > 50


def test_call_during_close_succeeds_or_is_rejected() -> None:
    outcomes: set[str] = set()
    with node() as address:
        client = Client(address)

        def enqueue() -> None:
            try:
                outcomes.add(client.enqueue("q", b"x").state)
            except InvalidRequest as rejection:
                outcomes.add(rejection.message)

        def close() -> None:
            nonlocal client
            client.close()
            client = Client(address)

        assert enter_again(close, enqueue, OF_CALLS) > 50
        client.close()
    assert outcomes == {"ready", "this client is closed"}


def test_app_can_be_reentered_during_its_first_use_and_its_close() -> None:
    with node() as address:
        app = App(address)

        def use() -> None:
            app.access.new_id()
            app.access.run(lambda client: client.cluster())

        def use_and_close() -> None:
            use()
            app.close()

        assert enter_again(use_and_close, use, ("raftq.app.jobs.connections",)) > 50
        app.close()
