"""Reads of several groups. Each test's client is new, and knows only the home group."""

import json
import time
from uuid import UUID

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.group_reads import guarded, put
from tests.support.real_nodes.nodes import call

from raftq import UnavailableError
from raftq.protocol.calls import QueuesCall, WorkersCall
from raftq.protocol.placement import first_token
from raftq.protocol.replies import QueueList, Resumes, WorkerList

ORDER = [0, 1, 1, 2, 0, 2, 2, 1, 0]
"""The groups of the tasks in `mail`, oldest first."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Each group has three tasks in `mail`, one of them leased, and in `jobs` a dead task with a
    cancelled child. The queue `local` is not spread."""
    directory = tmp_path_factory.mktemp("groups")
    with guarded(directory, 3, "mail", "jobs") as site, site.client() as client:
        site.mail, site.dead = [], []
        for number in ORDER:
            site.mail.append(put(client, number, "mail", name="send"))
            time.sleep(0.005)  # The next task must get a later timestamp.
        for number in range(3):
            site.dead.append(put(client, number, "jobs", name="job", max_attempts=1))
            put(client, number, "jobs", name="child", depends_on=site.dead[-1:])
            with client.group(number) as group:
                group.lease("mail", worker="w" if number else "a", lease="1h")
                (lease,) = group.lease("jobs", worker="w")
                group.fail(lease.token, error=f"ValueError: in {number}")
        client.enqueue("local", b"x")
        yield site


@pytest.fixture
def client(site):
    with site.client() as client:
        yield client


def test_a_queue_is_the_sum_of_its_groups(site, client):
    status = client.queue("mail")
    assert (status.enqueued, status.payload_bytes) == (9, 9)
    assert (status.counts["ready"], status.counts["leased"]) == (6, 3)
    assert status.oldest_ready_at_ms == client.task(site.mail[2]).enqueued_at_ms


def test_backlogs_of_the_home_group_are_not_shown_as_those_of_a_spread_queue(site):
    def backlogs(queue):
        shown = raftq_inside("queue", "show", queue, "--json", **site.variables)
        return json.loads(shown.out)["backlogs"]

    assert backlogs("mail") is None and backlogs("local") == []


def test_each_queue_is_listed_once(client):
    listed = [(each.queue, each.enqueued) for each in client.queues()]
    assert listed == [("mail", 9), ("jobs", 6), ("local", 1)]


def test_a_cursor_of_the_home_group_continues_a_list(client):
    queues = client.run(lambda x: x._call(QueuesCall(after="mail"), QueueList, None)).queues
    workers = client.run(lambda x: x._call(WorkersCall(after="a"), WorkerList, None)).workers
    assert [each.queue for each in queues] == ["jobs", "local"]
    assert [each.worker for each in workers] == ["w"]


def test_the_client_of_the_home_group_keeps_to_it_after_reading_the_table(client):
    with client.group(0) as home:
        assert len(home.groups().groups) == 2
        assert home.queue("mail").enqueued == 3


def test_names_are_added_up(client):
    names = {each.name: each for each in client.task_names()}
    assert (names["send"].enqueued, names["job"].dead, names["job"].failures) == (9, 3, 3)


def test_a_worker_has_one_row(site, client):
    rows = [(x.worker, x.leased, [task.id for task in x.tasks]) for x in client.workers()]
    assert rows == [("a", 1, [site.mail[0]]), ("w", 2, [site.mail[1], site.mail[3]])]


def test_a_search_by_ids_reaches_their_groups(site, client):
    assert [task.id for task in client.search(ids=site.mail[:4]).tasks] == site.mail[3::-1]


def test_resumes_are_counted_by_id_and_by_filter(site, client):
    assert client.resumes(site.dead[1:]) == Resumes(2, 2, 2)
    assert client.resumes(queue="jobs") == client.resumes() == Resumes(3, 3, 3)


def test_a_restricted_token_sees_the_totals_of_its_queues(site):
    with site.client(site.mail_token) as client:
        assert [(each.queue, each.enqueued) for each in client.queues()] == [("mail", 9)]
        assert [each.leased for each in client.workers()] == [1, 2]


def search_pages(site, count, **options):
    """Read each page with a new client, as separate runs of a program would."""
    before = 0
    while before is not None:
        with site.client(**options) as client:
            page = client.search(name="send", count=count, before=before)
        yield page
        before = page.next_before


@pytest.mark.parametrize("count", [1, 2, 4, 50])
def test_a_search_returns_each_task_once_and_newest_first(site, count):
    pages = list(search_pages(site, count))
    assert [task.id for page in pages for task in page.tasks] == site.mail[::-1]
    assert all(len(page.tasks) <= count and not page.coverage.notice for page in pages)


def test_a_restricted_token_searches_its_queues_in_all_groups(site):
    with site.client(site.mail_token) as client:
        assert [each.id for each in client.search().tasks] == site.mail[::-1]
        assert client.errors().groups == client.workflows().workflows == []


def test_the_cursor_of_workflows_survives_json(site, client):
    listed = raftq_inside("workflow", "list", "--limit", "2", "--json", **site.variables)
    first = json.loads(listed.out)
    assert [UUID(each["id"]).bytes for each in first["workflows"]] == site.dead[:0:-1]
    rest = client.workflows(before=first["next_before"])
    assert ([each.id for each in rest.workflows], rest.next_before) == (site.dead[:1], None)


def test_statistics_are_added_up(client):
    statistics = client.statistics(name="job")
    (job,) = statistics.names
    assert job.runs == job.failures == sum(each.runs for each in statistics.points) == 3
    own = [client.run(lambda x, n=n: x.group(n).statistics(name="job")) for n in range(3)]
    assert job.run.p95 == max(each.names[0].run.p95 for each in own)


def test_equal_errors_are_one_row_with_the_latest_example(site, client):
    (errors,) = client.errors().groups
    assert (errors.count, errors.last_task) == (3, site.dead[2])
    assert errors.first_at_ms == client.task(site.dead[0]).history[0].ended_at_ms


def http(site, method, path, body=None, group=0):
    headers = {"Authorization": f"Bearer {site.token}"}
    return call(site.groups[group].nodes[0], method, path, body, headers)


@pytest.mark.parametrize(
    "route",
    [
        "GET /v1/tasks/{id}",
        "GET /v1/tasks/{id}/record",
        "GET /v1/events?task_id={id}",
        "POST /v1/tasks/{id}/cancel",
        "POST /v1/tasks/{id}/retry",
        "POST /v1/leases/{token}/ack",
        "POST /v1/leases/{token}/extend",
    ],
)
def test_http_names_the_group_of_a_task_or_lease(site, route):
    filled = route.format(id=UUID(bytes=site.dead[2]), token=first_token(2) + 1)
    answer = http(site, *filled.split())
    assert (answer.status, answer.json["group"]) == (400, 2)
    assert answer.json["http_addresses"] == site.groups[2].nodes[0].http


def test_http_reads_a_task_in_its_own_group(site):
    for number, task in enumerate(site.dead):
        assert http(site, "GET", f"/v1/tasks/{UUID(bytes=task)}", group=number).status == 200


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PATCH", "/settings", {"paused": True}),
        ("PATCH", "/settings", {"attempts_max": 3}),
        ("POST", "/purge", {}),
        ("DELETE", "", None),
    ],
)
def test_http_does_not_change_a_spread_queue_in_one_group(site, method, path, body):
    answer = http(site, method, f"/v1/queues/mail{path}", body)
    assert answer.status == 409 and "command line" in answer.json["detail"]


def test_the_metrics_name_the_group(site):
    for number in range(3):
        page = http(site, "GET", "/metrics", group=number).body.decode()
        assert f'raftq_group_info{{group="{number}"}} 1.0' in page


class TestWhileAGroupIsDown:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def down(site):
        with site.without(2):
            yield

    @pytest.fixture
    def client(self, site):
        with site.client(connect_timeout=0.3) as client:
            yield client

    def test_a_total_fails_and_names_the_group(self, client):
        reads = (client.queues, client.task_names, client.workers, client.resumes)
        for read in (lambda: client.queue("mail"), *reads):
            with pytest.raises(UnavailableError, match=r"^group 2: "):
                read()

    def test_what_is_not_in_the_group_can_be_read(self, site, client):
        assert client.queue("local").enqueued == 1
        assert client.resumes(site.dead[:2]).dead == 2
        assert not client.search(queue="local").coverage.notice

    def test_the_history_returns_the_rest_and_names_the_group(self, client):
        replies = [client.statistics(), client.errors(), client.workflows(), client.findings()]
        assert all(each.coverage.notice.startswith("group 2: ") for each in replies)
        assert not any(each.coverage.is_available for each in replies)
        assert replies[1].groups[0].count == len(replies[2].workflows) == 2

    def test_every_page_of_a_search_names_the_group(self, site):
        pages = list(search_pages(site, 2, connect_timeout=0.3))
        rest = [task for task, number in zip(site.mail, ORDER, strict=True) if number != 2]
        assert [task.id for page in pages for task in page.tasks] == rest[::-1]
        assert all(page.coverage.notice.startswith("group 2: ") for page in pages)
