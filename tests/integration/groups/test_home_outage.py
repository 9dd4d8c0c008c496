"""While the home group is down, every part of a running program still finds the other groups."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from random import Random

import pytest
from msgspec import structs
from tests.support.apps import home_outage_tasks as tasks
from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.installations import clusters, installation

from raftq import App, AsyncClient, Client, OutcomeUnknown, UnavailableError
from raftq.app.tasks.placement import placed
from raftq.client.groups import shared_views
from raftq.protocol.placement import in_group, spread_group

FORKING_PRODUCER = """
import os, sys
from raftq import App
from raftq.client.groups import shared_views

app = App(sys.argv[1], spread=["work"])
task = app.task(queue="work", name="nothing")(lambda: None)
task.enqueue()
while shared_views.is_empty():
    os.sched_yield()
print(flush=True)
input()
if not os.fork():
    print(task.enqueue().id.hex, flush=True)
    os._exit(0)
os.wait()
"""


@contextmanager
def working(home, *words):
    target = "tests.support.apps.home_outage_tasks:app"
    command = [sys.executable, "-m", "raftq", "worker", target, "--drain", "1s", *words]
    environment = ENVIRONMENT | {"RAFTQ_ADDRESSES": home.addresses}
    with (
        App(home.addresses, timeout=60) as app,
        pytest.MonkeyPatch.context() as patch,
        Program(command, cwd=ROOT, env=environment) as process,
    ):
        patch.setattr(tasks.app, "access", app.access)
        patch.setattr(tasks.app._placement, "_directory", None)
        try:
            yield
        finally:
            process.terminate()


def in_extra_group(task, *arguments):
    with placed(1):
        draft = task.draft(*arguments)
    assert spread_group(draft.id.bytes) == 1
    return draft.enqueue()


def enqueue_spread(addresses, **options):
    """Enqueue a task with a new client, and return the group that its id names."""

    async def enqueue():
        async with AsyncClient(addresses, **options) as client:
            (made,) = await client.enqueue_spread("work", [b""])
            return spread_group(made.id)

    return asyncio.run(enqueue())


class TestWorker:
    """The worker's only slot holds a task of the home group, which cannot record its step."""

    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def outage(tmp_path_factory):
        directory = tmp_path_factory.mktemp("groups")
        with (
            installation(directory, 2, *tasks.app.spread) as (home, _),
            working(home, "--concurrency", "1", "--lease", "4s"),
        ):
            in_extra_group(tasks.pid).result(60)
            tasks.step_after.enqueue(str(directory))
            wait_until((directory / "started").exists)
            home.kill_all()
            (directory / "go").touch()
            yield

    @pytest.mark.parametrize("task", [tasks.on_thread, tasks.on_loop, tasks.in_process])
    def test_tasks_connect_for_the_first_time(self, task):
        assert in_extra_group(task).result(60) == 3

    def test_batches_are_leased(self):
        assert in_extra_group(tasks.in_batch, 3).result(60) == 3

    def test_the_lease_keeper_renews_leases(self):
        assert in_extra_group(tasks.hold_the_interpreter, 5).result(60) == 1

    def test_a_restarted_process_continues_although_its_app_has_limits(self):
        before = in_extra_group(tasks.pid).result(60)
        os.kill(before, signal.SIGKILL)
        assert in_extra_group(tasks.pid).result(60) != before


class TestProducer:
    @pytest.fixture(scope="class")
    @staticmethod
    def outage(tmp_path_factory):
        with installation(tmp_path_factory.mktemp("groups"), 2, "work") as (home, _):
            command = [sys.executable, "-c", FORKING_PRODUCER, home.addresses]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            with Program(command, env=ENVIRONMENT, **pipes) as producer:
                try:
                    producer.stdout.readline()
                    with Client(home.addresses) as client:
                        client.groups()
                    home.kill_all()
                    yield home, producer
                finally:
                    producer.kill()

    def test_a_new_client_uses_the_other_groups(self, outage):
        assert enqueue_spread(outage[0].addresses) == 1

    def test_a_new_app_drafts_for_a_group_that_is_up(self, outage):
        enqueue_spread(outage[0].addresses)
        with App(outage[0].addresses, spread=["work"]) as app:
            draft = app.task(queue="work", name="nothing")(lambda: None).draft()
            assert spread_group(draft.id.bytes) == 1
            draft.enqueue()

    def test_a_fork_uses_the_other_groups(self, outage):
        output, _ = outage[1].communicate("\n", timeout=60)
        assert spread_group(bytes.fromhex(output)) == 1

    @pytest.mark.parametrize("option", [{"token": "another"}, {"random": Random(1)}])
    def test_other_credentials_and_seeded_clients_share_nothing(self, outage, option):
        with pytest.raises(UnavailableError):
            enqueue_spread(outage[0].addresses, timeout=0.1, **option)


class TestWithoutAMajority:
    """One node of the home group is left, and no program has a view from before the outage."""

    @pytest.fixture(scope="class")
    @staticmethod
    def outage(tmp_path_factory):
        directory = tmp_path_factory.mktemp("groups")
        with (
            clusters(directory / "home", 1, size=2) as (home,),
            clusters(directory / "extra", 1) as (extra,),
            Client(home.addresses, token="unshared", timeout=60) as client,
        ):
            for queue in tasks.app.spread:
                client.spread_queue(queue)
            client.add_group(extra.addresses)
            with placed(1):
                draft = tasks.on_thread.draft()
            client.enqueue_many("work", [draft.new_task])
            lookalike = client.enqueue("local", b"", id=in_group(client.new_id(), 1)).id
            home.nodes[1].kill()
            yield home, client, draft.new_task.id, lookalike

    def test_a_new_worker_runs_the_tasks_of_the_other_groups(self, outage):
        home, client, task_id, _ = outage
        with working(home):
            assert client.result(task_id, wait=60).state == "done"

    @pytest.mark.parametrize("method", ["task", "cancel", "erase"])
    def test_a_task_that_may_be_at_home_is_not_unknown(self, outage, method):
        _, client, _, lookalike = outage
        with pytest.raises(UnavailableError, match=r"^home group: "):
            getattr(client, method)(lookalike)

    def test_a_cancellation_that_has_done_a_part_is_no_definite_failure(self, outage):
        _, client, _, lookalike = outage
        other = client.enqueue("work", b"", id=in_group(client.new_id(), 1), delay="1h").id
        with pytest.raises(OutcomeUnknown, match="home group: "):
            client.cancel_many([other, lookalike])
        assert client.task(other).state == "cancelled"


class TestReusedAddresses:
    @pytest.fixture(scope="class")
    @staticmethod
    def groups(tmp_path_factory):
        directory = tmp_path_factory.mktemp("groups")
        with (
            installation(directory, 2, "work") as (home, extra),
            clusters(directory / "new", 1) as (new,),
        ):
            yield home, extra, new

    @staticmethod
    def view_of(cluster):
        with Client(cluster.addresses) as client:
            client.groups()
            key = client._client.directory._view_key
        return key, shared_views.latest(key)

    def test_a_single_group_has_no_view(self, groups):
        # An earlier test of this process may have left a view for the same ports.
        shared_views._views.pop(self.view_of(groups[2])[0], None)
        assert self.view_of(groups[2])[1] is None

    def test_a_new_cluster_does_not_inherit_the_groups_of_a_failed_one(self, groups, monkeypatch):
        home, extra, new = groups
        monkeypatch.setattr("raftq.client.groups.directory._CONFIRM_FAILING_SECONDS", 5.0)
        key, view = self.view_of(new)[0], self.view_of(home)[1]
        view.health[0] = shared_views.Health(True, view.updated_at)
        monkeypatch.setitem(shared_views._views, key, view)
        enqueue_spread(new.addresses)
        with Client(new.addresses) as client, Client(extra.addresses) as stranger:
            assert (len(list(client.tasks())), len(list(stranger.tasks()))) == (1, 0)
            assert not client._client.directory.has_groups

    def test_a_borrowed_table_leads_to_no_other_cluster(self, groups, monkeypatch):
        view = self.view_of(groups[0])[1]
        entry = structs.replace(view.table.groups[0], cluster_id="replaced")
        view = structs.replace(view, table=structs.replace(view.table, groups=[entry]))
        groups[0].kill_all()
        with Client(groups[0].addresses) as client:
            monkeypatch.setitem(shared_views._views, client._client.directory._view_key, view)
            with client.group(1) as group, pytest.raises(UnavailableError, match="replaced"):
                group.queues(timeout=2)
