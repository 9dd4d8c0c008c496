"""Workers on two groups: TLS, restricted tokens, each kind of execution, and released versions."""

import json
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest
from tests.support.apps import spread_kinds as tasks
from tests.support.compatibility.released import FIFTH_COMMIT, SECOND_COMMIT, UpgradableNode, unpack
from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.installations import installation, one_per_group
from tests.support.real_nodes.secured import SecuredNode, make_certificates, token_line

from raftq import App, Client, TaskFailed
from raftq.app.tasks.placement import placed
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import Forbidden, UnknownTask
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group, spread_group

QUEUE = "wide.a"
RELEASED_PROGRAM = """
import json, sys
from raftq.client import Client, RaftqError

def error_of(call, *arguments):
    try:
        call(*arguments)
    except RaftqError as error:
        return error.code

with Client(sys.argv[1]) as client:
    client.enqueue("wide.a", b"old")
    leases = client.lease("wide.a", worker="old", count=9)
    print(json.dumps([
        [[each.payload.decode(), client.ack(each.token)] for each in leases],
        [error_of(each, "wide.a") for each in (client.pause, client.purge)],
        error_of(client.pause, "plain"),
        error_of(client.task, sys.argv[2]),
    ]))
"""
RELEASED_WORKER = """
import os, runpy, sys
from raftq import App

app = App()

@app.task(queue="wide.a")
async def quick() -> int:
    return -1

if __name__ == "__main__":
    os.chdir(os.path.dirname(__file__))
    os.environ["RAFTQ_ADDRESSES"] = sys.argv[1]
    sys.argv[1:] = ["worker", "worker:app"]
    runpy.run_module("raftq", run_name="__main__")
"""


@contextmanager
def working(addresses, *words, **access):
    command = [
        sys.executable,
        "-m",
        "raftq",
        "worker",
        "tests.support.apps.spread_kinds:app",
        *words,
    ]
    variables = {f"RAFTQ_{name.upper()}": value for name, value in access.items()}
    environment = ENVIRONMENT | variables | {"RAFTQ_ADDRESSES": addresses}
    with (
        App(addresses, **access) as app,
        pytest.MonkeyPatch.context() as patch,
        Program(command, cwd=ROOT, env=environment) as process,
    ):
        patch.setattr(tasks.app, "access", app.access)
        patch.setattr(tasks.app._placement, "_directory", None)
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def in_extra_group(task, *arguments):
    with placed(1):
        draft = task.draft(*arguments)
    assert spread_group(draft.id.bytes) == 1
    return draft.enqueue()


class SecuredGroup(LocalCluster):
    """One node that shares the certificates and tokens in its parent directory."""

    def __init__(self, directory):
        super().__init__(directory, 1)
        self.certs, self.tokens = directory.parent / "certs", directory.parent / "tokens"
        self.ca, self.token = self.certs / "ca.crt", "admin"
        self.nodes[:] = [SecuredNode(self, 1)]


class TestRestrictedWorkerWithTls:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def home(tmp_path_factory):
        directory = tmp_path_factory.mktemp("secured")
        make_certificates(directory / "certs", "n1")
        lines = [token_line("admin", "admin"), token_line("w", "w") + ":role=work:queue=wide.*"]
        (directory / "tokens").write_text("\n".join(lines))
        with ExitStack() as stack:
            home, extra = (stack.enter_context(SecuredGroup(directory / x)) for x in ("g0", "g1"))
            ca = str(home.ca)
            client = stack.enter_context(Client(home.addresses, token="admin", tls_ca=ca))
            client.spread_queue("secret")
            client.add_group(extra.addresses)
            words = "--concurrency", "1", "--lease", "4s"
            stack.enter_context(working(home.addresses, *words, token="w", tls_ca=ca))
            one_per_group(tasks.quick.enqueue, {1})[1].result(60)
            yield home

    @pytest.fixture
    def admin(self, home):
        with Client(home.addresses, token="admin", tls_ca=str(home.ca)) as client:
            yield client

    def test_the_token_is_restricted_in_every_group(self, home, admin):
        hidden = admin.enqueue("secret", b"", id=in_group(admin.new_id(), 1))
        with Client(home.addresses, token="w", tls_ca=str(home.ca)) as client:
            for each in (client, client.group(1)):
                assert [queue.queue for queue in each.groups().queues] == [QUEUE]
            with pytest.raises(Forbidden, match="group 1"):
                client.group(1).lease("secret", worker="w")
            with pytest.raises(UnknownTask):
                client.task(hidden.id)

    def test_a_process_records_steps_and_spawns_in_its_group(self):
        assert in_extra_group(tasks.in_process).result(60) == 4

    def test_a_task_starts_with_a_signal_loops_and_cleans_up_in_its_group(self):
        with placed(1):
            draft = tasks.loop_until_cancelled.draft(0)
        assert spread_group(draft.id.bytes) == 1
        job = draft.signal("add", 2)
        assert not draft.signal("add", 3).created
        wait_until(lambda: job.steps().rounds == 2, 60)
        job.cancel(grace="1h")
        assert job.result(60) == 5

    @pytest.mark.parametrize("group", [0, 1])
    def test_a_follow_up_that_is_not_spread_is_rejected_in_every_group(self, group):
        job = one_per_group(tasks.hand_to_home.enqueue, {group})[group]
        with pytest.raises(TaskFailed, match="must be spread too"):
            job.result(60)

    def test_a_time_limit_and_a_cancellation_end_a_thread(self):
        with pytest.raises(TaskFailed, match="dead"):
            in_extra_group(tasks.spin.options(timeout="100ms")).result(60)
        job = in_extra_group(tasks.spin)
        wait_until(lambda: job.status().state == "leased")
        job.cancel()
        assert in_extra_group(tasks.quick).result(60) == 1

    def test_the_keeper_extends_a_lease_of_an_extra_group(self):
        job = in_extra_group(tasks.hold_the_interpreter, 5)
        assert job.result(60) == 1 and not job.status().crashes

    def test_one_slot_prefetches_from_both_groups_and_serves_a_rate_limited_queue(self, admin):
        admin.set_queue("wide.home", rate="20/s")
        admin.pause(QUEUE)
        jobs = [tasks.at_home.enqueue() for _ in range(4)]
        for group in (0, 1):
            with placed(group):
                drafts = [tasks.quick.draft() for _ in range(100)]
            assert {spread_group(each.id.bytes) for each in drafts} == {group}
            jobs += tasks.app.enqueue_many(drafts)
        assert tasks.app.gather(jobs[:4], 15) == [1] * 4, "a watch would time out after 20 s"
        admin.resume(QUEUE)
        assert tasks.app.gather(jobs, 60) == [1] * 204


@pytest.fixture(scope="module")
def release():
    return unpack(SECOND_COMMIT)


def test_released_clients_and_workers_use_only_the_home_group(release, tmp_path):
    (program := tmp_path / "program.py").write_text(RELEASED_PROGRAM)
    with installation(tmp_path, 2, QUEUE) as (home, _), Client(home.addresses) as client:
        new = [NewTask(in_group(client.new_id(), group), b"%d" % group) for group in (0, 1)]
        _, elsewhere = client.enqueue_many(QUEUE, new)
        with release.start(program, home.addresses, str(elsewhere.uuid)) as running:
            output, _ = running.communicate(timeout=60)
        (program := tmp_path / "worker.py").write_text(RELEASED_WORKER)
        with release.start(program, home.addresses) as worker:
            try:
                new = NewTask(in_group(client.new_id(), 0), tasks.quick.payload((), {}, {}))
                client.enqueue_many(QUEUE, [new])
                assert tasks.quick.decode_result(client.result(new.id, wait=30).result) == -1
            finally:
                worker.terminate()
        assert client.task(elsewhere.id).state == "ready"
    leased = [["0", "done"], ["old", "done"]]
    assert json.loads(output) == [leased, ["conflict", "conflict"], None, "invalid_request"]


def test_an_app_with_spread_queues_works_on_released_nodes(release, tmp_path):
    cluster = LocalCluster(tmp_path, 1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, release)]
    with cluster, working(cluster.addresses):
        assert tasks.quick.enqueue().result(60) == 1
        cluster.nodes[0].upgrade()
        with Client(cluster.addresses, timeout=30) as client:
            wait_until(lambda: client.groups().spread(QUEUE))


def test_busy_clients_use_all_groups_of_released_nodes_and_of_upgraded_ones(tmp_path):
    def keep_busy():
        """Finish tasks in both groups for longer than clients take to ask for an assignment."""
        groups, until = set(), time.monotonic() + 2
        while time.monotonic() < until or groups != {0, 1}:
            assert time.monotonic() < until + 60, f"only the groups {groups} received tasks"
            jobs = tasks.app.enqueue_many([tasks.quick.draft() for _ in range(100)])
            assert tasks.app.gather(jobs, 60) == [1] * 100
            groups |= {spread_group(job.id.bytes) for job in jobs}

    with ExitStack() as stack:
        started = []
        for name in ("home", "extra"):
            cluster = LocalCluster(tmp_path / name, 1)
            cluster.nodes[:] = [UpgradableNode(cluster, 1, unpack(FIFTH_COMMIT))]
            started.append(stack.enter_context(cluster))
        home, extra = started
        client = stack.enter_context(Client(home.addresses, timeout=60))
        client.spread_queue(QUEUE)
        client.add_group(extra.addresses)
        with working(home.addresses):
            keep_busy()
            home.nodes[0].upgrade()
            keep_busy()
