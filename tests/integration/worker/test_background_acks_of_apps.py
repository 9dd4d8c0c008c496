"""An App's worker acks in the background if the cluster supports that."""

import asyncio

import pytest
from msgspec.structs import replace

from raftq import App
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import Ack, BackgroundAck
from raftq.protocol.replies import Leased
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import WorkerSettings, plan_queues


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster.addresses


def double(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize(("is_upgraded", "kind"), [(True, BackgroundAck), (False, Ack)])
def test_the_lease_decides_which_ack_is_sent(addresses, is_upgraded, kind):
    app, acks = App(addresses, timeout=60), []
    task = app.task(double)

    async def run():
        settings = WorkerSettings(target=f"{__name__}:app")
        async with app.new_async_client("worker") as client:
            send = client._call

            async def observed(call, *arguments, **named):
                if isinstance(call, Ack):
                    acks.append(type(call))
                reply = await send(call, *arguments, **named)
                if isinstance(reply, Leased) and not is_upgraded:
                    return Leased([replace(x, combines_waits=False) for x in reply.leases])
                return reply

            client._call = observed
            app_worker = AppWorker(app, client, settings, plan_queues(app, settings))
            running = asyncio.create_task(app_worker.run())
            try:
                return await asyncio.to_thread(lambda: task.enqueue(21).result(timeout=60))
            finally:
                app_worker.worker.stop()
                await running

    assert asyncio.run(run()) == 42 and acks == [kind]
