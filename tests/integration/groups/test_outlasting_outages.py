"""What continues while a group is down, apart from the single calls of `test_outages.py`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest
from celery import Celery
from tests.support.real_nodes.installations import installation
from tests.support.real_nodes.shells import Shell

from raftq import AsyncClient, Client, NoLeader
from raftq.dramatiq import RaftqBroker
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group
from raftq.worker.loop.queue_discovery import QueueDiscovery


def put(client, group):
    (task,) = client.enqueue_many("q", [NewTask(in_group(client.new_id(), group), b"x")])
    return UUID(bytes=task.id)


def test_work_and_waits_outlast_a_restart_that_fails_a_read(tmp_path):
    with (
        installation(tmp_path, 2, "q") as (home, extra),
        ThreadPoolExecutor() as threads,
        Client(home.addresses, timeout=120) as client,
    ):
        task = put(client, 1)
        with client.group(1) as group:
            (lease,) = group.lease("q", worker="w", lease="1h")
        extra.kill_all()
        enqueue = threads.submit(put, client, 1)
        ack = threads.submit(client.ack, lease.token)
        result = threads.submit(client.result, task, wait=120)
        with pytest.raises(NoLeader, match=r"^group 1: "):
            client.task(task)
        extra.start()
        assert (ack.result(), result.result().state) == ("done", "done")
        assert client.task(enqueue.result()).state == "ready"


class TestWithoutTheExtraGroup:
    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, tmp_path_factory):
        with installation(tmp_path_factory.mktemp("site"), 2, "q") as (home, extra):
            with Client(home.addresses) as client:
                ids = [put(client, group) for group in (1, 1, 0)]
            extra.kill_all()
            yield home, ids

    def test_a_worker_discovers_a_new_queue(self, site):
        class OpenApp:
            def claims(self, queue, task_name):
                return task_name == "price"

        async def served():
            followed = []
            async with AsyncClient(site[0].addresses) as client:
                await client.enqueue("tenant", b"x", name="price")
                await QueueDiscovery(OpenApp(), client, [], followed.extend).search()
            return followed

        assert asyncio.run(served()) == ["tenant"]

    def test_a_command_changes_the_tasks_of_the_other_groups(self, site):
        home, ids = site
        ended = Shell(home)("task", "cancel", *map(str, ids))
        assert (ended.code, ended.out) == (4, f"{ids[2]} cancelled\n")
        assert all(f"{each} group 1: " in ended.err for each in ids[:2])

    def test_an_empty_lease_is_explained(self, site):
        assert "no queue 'typo'" in Shell(site[0]).refused("lease", "typo", code=3)

    def test_celery_counts_and_purges_its_queue(self, site):
        with Celery(broker=f"raftq://{site[0].addresses}", set_as_current=False) as app:
            app.send_task("add", queue="celery")
            with app.connection() as connection:
                channel = connection.default_channel
                assert channel.queue_declare("celery", passive=True).message_count == 1
                assert channel.queue_purge("celery") == 1

    def test_dramatiq_flushes_its_queue(self, site):
        broker = RaftqBroker(url=f"raftq://{site[0].addresses}")
        try:
            with Client(site[0].addresses) as client:
                task = client.enqueue("actors", b"x")
                broker.flush("actors")
                assert client.task(task.id).state == "cancelled"
        finally:
            broker.close()
