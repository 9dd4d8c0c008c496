"""What continues while a group is down, apart from the single calls of `test_outages.py`."""

import asyncio
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest
from celery import Celery
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.installations import installation, one_per_group
from tests.support.real_nodes.shells import Shell

from raftq import App, AsyncClient, Client, NoLeader, OutcomeUnknown, UnavailableError
from raftq.client.groups.directory import Directory
from raftq.dramatiq import RaftqBroker
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group, spread_group
from raftq.worker.loop.queue_discovery import QueueDiscovery


def put(client, group):
    (task,) = client.enqueue_many("q", [NewTask(in_group(client.new_id(), group), b"x")])
    return UUID(bytes=task.id)


def enqueued(home):
    with Client(home.addresses) as client:
        return client.queue("q").enqueued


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


@pytest.mark.parametrize("returns", [True, False])
def test_an_enqueue_with_an_unknown_outcome_uses_its_whole_timeout(tmp_path, returns, monkeypatch):
    with (
        installation(tmp_path, 2, "q") as (home, extra),
        ThreadPoolExecutor() as threads,
        App(home.addresses, spread=["q"], timeout=60 if returns else 3, connect_timeout=0.2) as app,
    ):
        task = app.task(queue="q", name="nothing")(lambda: None)
        one_per_group(task.enqueue, {1})
        before = enqueued(home)
        monkeypatch.setattr(Directory, "choose", lambda self, *_: self.known(1))
        extra.nodes[0].send(signal.SIGSTOP)
        job = threads.submit(task.enqueue)
        wait_until(lambda: app._placement._directory.known(1).calls)
        time.sleep(0.3)  # The request is sent, and has no reply.
        extra.kill_all()
        with pytest.raises(TimeoutError):
            job.result(3.5)
        if returns:
            extra.start()
            assert spread_group(job.result().id.bytes) == 1
            assert enqueued(home) == before + 1
        else:
            with pytest.raises(OutcomeUnknown, match=r"^group 1: "):
                job.result()


def test_an_enqueue_that_reaches_no_group_fails_long_before_its_timeout(tmp_path):
    with (
        installation(tmp_path, 2, "q") as started,
        App(started[0].addresses, spread=["q"], timeout="1h", connect_timeout=0.2) as app,
    ):
        task = app.task(queue="q", name="nothing")(lambda: None)
        jobs = one_per_group(task.enqueue, {0, 1})
        for cluster in started:
            cluster.kill_all()
        for job in jobs.values():
            with pytest.raises(UnavailableError):  # The client has then seen its connection close.
                job.status()
        with pytest.raises(UnavailableError):
            task.enqueue()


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
