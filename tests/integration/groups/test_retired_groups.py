"""A group that was retired by force acknowledges no work, and its tasks can be found and run."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.installations import installation
from tests.support.real_nodes.shells import Shell

from raftq import Client, Conflict, RaftqError
from raftq.client.groups import abandoned
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import LeaseLost, OutcomeUnknown
from raftq.protocol.options import NewTask
from raftq.protocol.placement import in_group, spread_group


@pytest.fixture(scope="module", autouse=True)
def short_trust():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(abandoned, "TRUST_SECONDS", 0.3)
        yield


def new_task(client):
    return NewTask(in_group(client.new_id(), 1), b"p")


def put(client, **options):
    return client.enqueue("q", b"p", id=in_group(client.new_id(), 1), **options).id


def retire_by_force(home):
    with Client(home.addresses) as operator:
        operator.drain_group(1)
        operator.retire_group(1, force=True)


def findings(home):
    found = json.loads(Shell(home)("doctor", "--json").out)["findings"]
    return {each["code"] for each in found if each["code"].startswith("group_")}


CALLS = {
    "enqueue": lambda client, _: put(client),
    "enqueue_many": lambda client, _: client.enqueue_many("q", [new_task(client)]),
    "repeated enqueue": lambda client, old: client.enqueue("q", b"p", id=old.waiting, delay="1h"),
    "retry": lambda client, old: client.retry(old.dead),
    "edit": lambda client, old: client.edit(old.waiting, delay=0),
    "signal": lambda client, old: client.signal(old.lease.task_id, "yes", b""),
}


class TestGroupThatIsStillRunning:
    @pytest.fixture(scope="class")
    @staticmethod
    def old(tmp_path_factory):
        directory = tmp_path_factory.mktemp("groups")
        with installation(directory, 2, "q") as (home, _), Client(home.addresses) as client:
            dead, _, waiting = put(client), put(client), put(client, delay="1h")
            first, second = client.group(1).lease("q", worker="w", count=2, lease="10m")
            client.fail(first.token, "outage", is_final=True)
            retire_by_force(home)
            yield SimpleNamespace(
                home=home, client=client, dead=dead, waiting=waiting, lease=second
            )

    @pytest.mark.parametrize("is_bound", [False, True], ids=["routed", "group(1)"])
    @pytest.mark.parametrize("call", CALLS.values(), ids=list(CALLS))
    def test_no_task_is_created_or_woken(self, old, call, is_bound):
        with pytest.raises(Conflict, match=r"group 1.*retired"):
            call(old.client.group(1) if is_bound else old.client, old)
        assert old.client.group(1).queue("q").counts["ready"] == 0

    def test_a_bulk_retry_is_rejected(self, old):
        with pytest.raises(Conflict, match="retired"):
            old.client.group(1).retry_where(queue="q")

    def test_follow_ups_and_children_end_the_lease(self, old):
        client, token = old.client, old.lease.token
        parts = [EnqueuePart("q", [new_task(client)])]
        with pytest.raises(LeaseLost):
            client.checkpoint(token, "spawn", b"", children=parts)
        with pytest.raises(LeaseLost):
            client.ack(token, follow_ups={"q": parts[0].tasks})
        assert client.group(1).queue("q").counts["ready"] == 0

    def test_new_tasks_go_to_another_group(self, old):
        assert spread_group(old.client.enqueue_spread("q", [b"p"])[0].id) == 0

    def test_its_tasks_are_reported(self, old):
        _, listed = Shell(old.home).json("group", "list")["groups"]
        assert (listed["state"], listed["unfinished"]) == ("retired", 3)
        assert findings(old.home) == {"group_abandoned"}
        with pytest.raises(Conflict, match="raftq group add"):
            old.client.retire_group(1)


def test_a_call_that_outlasts_the_retirement_fails_and_its_task_can_be_recovered(tmp_path):
    with (
        installation(tmp_path, 2, "q", "deleted") as (home, extra),
        Client(home.addresses, timeout=60) as client,
        ThreadPoolExecutor(1) as pool,
    ):
        put(client)
        extra.nodes[0].send(signal.SIGSTOP)
        enqueue = pool.submit(put, client)
        retire_by_force(home)
        client.pause("q")
        client.delete_queue("deleted")
        extra.nodes[0].send(signal.SIGCONT)
        # The second error means that the thread started only after the retirement.
        assert isinstance(error := enqueue.exception(), OutcomeUnknown | Conflict)

        assert client.add_group(extra.addresses).number == 1
        assert [each.queue for each in client.group(1).groups().queues] == ["q"]
        assert not client.group(1).lease("q", worker="w")
        client.resume("q")
        put(client)
        leases = client.group(1).lease("q", worker="w", count=9)
        assert len(leases) == 2 + isinstance(error, OutcomeUnknown)


@pytest.mark.parametrize("is_down", [False, True], ids=["at once", "after its return"])
def test_an_empty_group_is_closed_even_for_clients_that_do_not_ask_the_home_group(
    tmp_path, is_down
):
    with installation(tmp_path, 2, "q") as (home, extra), Client(extra.addresses) as direct:
        if is_down:
            extra.kill_all()
        retire_by_force(home)
        if is_down:
            extra.start()

        def is_closed():  # A busy group may miss the short time limit.
            Shell(home).words("group", "retire", "1")
            return direct.groups().is_retired

        if not direct.groups().is_retired:
            wait_until(is_closed, 30)
        with pytest.raises(RaftqError, match="it is retired"):
            put(direct)
        assert findings(home) == set()
