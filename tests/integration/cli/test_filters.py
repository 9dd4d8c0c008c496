"""Every command that selects tasks takes the same filters, and selects the same tasks with them."""

import json
import shlex
from datetime import UTC, datetime

import pytest
from tests.support.command_tree import commands
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.history import payload, traced
from tests.support.real_nodes.nodes import new_queue

from raftq.client import Client, FilterKeywords
from raftq.local_cluster import LocalCluster
from raftq.presentation.error_groups import error_group
from raftq.protocol.commands import SuspendItem

TIMEOUT, KEY_ERROR = traced("TimeoutError", "no response"), traced("KeyError", "'iban'", line=9)
DEAD = {"timed_out", "died_late"}
QUEUED = {"waiting", "other_signal", "retrying", "delayed", "ready"}
ALL = {*DEAD, *QUEUED, "running"}
APPLIES_TO = {
    "search": ALL,
    "task list": ALL,
    "task cancel": ALL,
    "task retry": DEAD,
    "queue retry": DEAD,
    "queue redrive": DEAD,
    "queue discard": DEAD,
    "queue move": DEAD | QUEUED,
    "queue purge": QUEUED,
}
LISTINGS = ("search", "task list")
SELECTS = {
    "--name charge": {"timed_out", "retrying", "waiting"},
    "--state waiting": {"waiting", "other_signal"},
    "--state retrying,dead": {"retrying", *DEAD},
    "-s running -s ready": {"running", "ready"},
    "--signal approved": {"waiting"},
    "--since {middle}": {"died_late", "ready"},
    "--until {middle}": ALL - {"died_late", "ready"},
    "--after {middle}": {"ready"},
    "--before {middle}": ALL - {"ready"},
    "--error iban": {"died_late"},
    f"--error-group {shlex.quote(error_group(TIMEOUT))}": {"timed_out", "retrying"},
    "--text ada": {"timed_out", "delayed"},
    """--text '""'""": set(),
    "--priority 1": {"died_late", "delayed"},
    "--unique-key {queue}": {"timed_out"},
    "--order-key {queue}": {"delayed"},
    "--limit-key l": {"died_late"},
    "--fair-key f": {"timed_out", "ready"},
    "--name charge --error response --state dead": {"timed_out"},
}


def selecting_commands():
    """Return the commands that have a filter on the latest error, or that change many tasks."""
    signs = {"--error", "--error-group", "--dry-run"}
    return {
        name: command
        for name, command in commands().items()
        if any(signs & set(parameter.opts) for parameter in command.params)
        if name != "task repair"  # It takes only ids, because a person must check each task.
    }


def filters_of(command):
    return {
        (*parameter.opts,): (parameter.help, parameter.hidden, parameter.multiple)
        for parameter in command.params
        if getattr(parameter, "rich_help_panel", None) == "Filters"
    }


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("filters"), size=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.addresses) as client:
        yield client


class Tasks:
    """One task of each kind in a new queue. `middle` is a time before the last two events."""

    def __init__(self, cluster, client):
        self.addresses, self.client = cluster.addresses, client
        self.queue, self.ids = new_queue(), {}
        timed_out = self._lease("timed_out", "charge", "ada", unique_key=self.queue, fair_key="f")
        client.fail(timed_out.token, TIMEOUT, is_final=True)
        died_late = self._lease("died_late", "refund", priority=1, limit_key="l")
        client.fail(self._lease("retrying", "charge", backoff="1h").token, TIMEOUT)
        for label, name, signal in (("waiting", "charge", "approved"), ("other_signal", "x", "y")):
            lease = self._lease(label, name)
            client.suspend_many([SuspendItem(lease.token, "approval", signals=[signal])])
        self._lease("running", "refund")
        self._enqueue("delayed", "mail", "ada", delay="1h", priority=1, order_key=self.queue)
        middle_ms = client.task(self.ids["delayed"]).enqueued_at_ms + 1
        self.middle = datetime.fromtimestamp((middle_ms + 0.25) / 1_000, UTC).isoformat()
        wait_until(lambda: self._cluster_time_ms() > middle_ms + 1)
        client.fail(died_late.token, KEY_ERROR, is_final=True)
        self._enqueue("ready", "mail", fair_key="f")

    def _enqueue(self, label, name, *args, **options):
        task = self.client.enqueue(self.queue, payload(name, *args), name=name, **options)
        self.ids[label] = str(task.uuid)

    def _lease(self, *args, **options):
        self._enqueue(*args, **options)
        (lease,) = self.client.lease(self.queue, worker="w1", lease="1h")
        return lease

    def _cluster_time_ms(self):
        return self.client.task(self.client.enqueue("clock", b"").uuid).enqueued_at_ms

    def raftq(self, line, code=0):
        ended = raftq_inside(*shlex.split(line), RAFTQ_ADDRESSES=self.addresses)
        assert ended.code == code, (line, ended.err)
        return ended

    def select(self, command, filters, code=0):
        queue = self.queue if command.startswith("queue") else f"-q {self.queue}"
        target = f"{self.queue}-old --create" if command == "queue move" else ""
        filters = filters.format(middle=self.middle, queue=self.queue)
        return self.raftq(f"{command} {queue} {target} {filters} --json", code).out

    def labels(self, text):
        return {label for label, id in self.ids.items() if id in text}

    def snapshot(self):
        tasks = {label: self.client.task(id) for label, id in self.ids.items()}
        return {label: (task.queue, task.state) for label, task in tasks.items()}

    def changed_since(self, snapshot):
        return {label for label, place in self.snapshot().items() if place != snapshot[label]}


@pytest.fixture(scope="module")
def tasks(cluster, client):
    return Tasks(cluster, client)


def test_all_selecting_commands_declare_the_same_filters():
    assert selecting_commands().keys() == {*APPLIES_TO, "replay", "task release", "task restart"}
    expected = filters_of(commands()["search"])
    for name, command in selecting_commands().items():
        implied = {("--queue", "-q")} if name.startswith("queue") else set()
        assert filters_of(command) == {x: expected[x] for x in expected.keys() - implied}, name
    assert {names for names, (_, is_hidden, _) in expected.items() if is_hidden} == {
        ("--after",),
        ("--before",),
    }


def test_every_keyword_of_the_client_has_an_option_that_is_tested_here():
    parameters = commands()["task list"].params
    options = {parameter.name: parameter.opts[0] for parameter in parameters}
    tested = {"--queue", *(filters.split()[0] for filters in SELECTS)}
    # `is_waiting` only excludes the state `waiting`, for the dashboard.
    keywords = FilterKeywords.__annotations__.keys() - {"is_waiting"}
    assert {options[name] for name in keywords} <= tested


@pytest.mark.parametrize("filters", SELECTS)
def test_a_filter_selects_the_same_tasks_in_every_command(tasks, filters):
    for command, applies_to in APPLIES_TO.items():
        expected = SELECTS[filters] & applies_to
        if command in LISTINGS:
            assert tasks.labels(tasks.select(command, filters)) == expected, command
        else:
            preview = json.loads(tasks.select(command, f"{filters} --dry-run"))
            assert preview["tasks"] == len(expected), command


@pytest.mark.parametrize("command", [name for name in APPLIES_TO if name not in LISTINGS])
@pytest.mark.parametrize(
    "filters",
    [
        x
        for x in SELECTS
        if x.startswith(("--state", "--signal", "--since", "--error-", "--text a"))
    ],
)
def test_a_bulk_action_changes_exactly_the_tasks_that_it_counted(cluster, client, command, filters):
    tasks, expected = Tasks(cluster, client), SELECTS[filters] & APPLIES_TO[command]
    before = tasks.snapshot()
    assert json.loads(tasks.select(command, f"{filters} --yes"))["tasks"] == len(expected)
    assert tasks.changed_since(before) == expected


@pytest.mark.parametrize(
    "filters",
    [
        "--state ''",
        "--state pending",
        "--signal ''",
        "--name ''",
        "--text ' '",
        "--since ''",
        "--until 1970-01-01T00:00Z",
        "--before 1970-01-01T00:00Z",
    ],
)
def test_an_empty_or_invalid_filter_is_rejected_by_every_command(tasks, filters):
    before = tasks.snapshot()
    for command in APPLIES_TO:
        tasks.select(command, filters if command in LISTINGS else f"{filters} --yes", code=2)
    assert not tasks.changed_since(before)


@pytest.mark.parametrize("command", ["task retry", "task cancel"])
def test_ids_cannot_be_combined_with_filters(tasks, command):
    assert "not both" in tasks.raftq(f"{command} {tasks.ids['timed_out']} --since 1h", 2).err


def test_the_commands_that_errors_suggests_work_as_printed(cluster, client):
    bystanders, tasks = Tasks(cluster, client), Tasks(cluster, client)
    before, others_before = tasks.snapshot(), bystanders.snapshot()
    errors = f"errors -q {tasks.queue} --name charge --address {cluster.addresses}"
    wait_until(lambda: "TimeoutError" in tasks.raftq(errors).out)
    hints = raftq_inside(*errors.split()).err.splitlines()
    search, retry = (line.split(maxsplit=1)[1] for line in hints if line.startswith("    raftq "))
    assert cluster.addresses in search and cluster.addresses in retry
    assert tasks.labels(tasks.raftq(search).out) == {"timed_out", "retrying"}
    assert tasks.raftq(f"{retry} --yes").out == "1 task retried\n"
    assert tasks.changed_since(before) == {"timed_out"}
    assert not bystanders.changed_since(others_before)


def test_a_bulk_action_reports_that_it_changed_fewer_tasks_than_it_counted(cluster, client):
    tasks = Tasks(cluster, client)
    client.enqueue(tasks.queue, b"", unique_key=tasks.queue)  # It keeps `timed_out` dead.
    ended = tasks.raftq(f"task retry -q {tasks.queue} --yes")
    assert ended.out == "1 task retried\n" and "the count was 2" in ended.err
