"""Every option on every route has the outcome that tests/support/routes/expected.py specifies."""

import inspect

import pytest
from tests.support.routes.entry_points import WITHOUT_COLUMN, entry_points
from tests.support.routes.expected import RULES, cells, expected, rule_of
from tests.support.routes.routes import LATER, ROUTES, join
from tests.support.routes.rows import ROWS
from tests.support.routes.trial import Call, Node, Outcome, Route, Row, observe

from raftq import App, Client
from raftq.app.tasks.options import CALL_OPTIONS, TASK_OPTIONS
from raftq.local_cluster import LocalCluster
from raftq.protocol.limits import BATCHES_MAX, FOLLOW_UPS_MAX, PARENTS_MAX, TASKS_PER_ENQUEUE_MAX

WITHOUT_ROW = {
    "task": "execution keep_logs",
    "call": "",
    "app": "addresses token tls_ca timeout connect_timeout remote_exceptions version strict_values",
}
"""No call carries these. They configure the worker, the connection or the check of values."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    directory = tmp_path_factory.mktemp("routes")
    with (
        LocalCluster(directory / "nodes", 1) as cluster,
        Client(cluster.addresses) as client,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.chdir(directory)
        patch.syspath_prepend(directory)  # `raftq call --app` would leave it there.
        yield Node(cluster.nodes[0], client, cluster.addresses)


def slow(route):
    return pytest.param(route, marks=pytest.mark.slow)


@pytest.mark.parametrize("route", ROUTES)
def test_every_option_has_its_expected_outcome(route, node):
    wrong = []
    for row in ROWS.values():
        outcome, details = observe(row, ROUTES[route], node)
        if outcome is not (wanted := expected(row, ROUTES[route])):
            wrong.append(f"{row.name} is {outcome} instead of {wanted}: {details}")
    assert not wrong, "\n".join(wrong)


def test_every_option_has_a_row():
    known = {"task": TASK_OPTIONS, "call": CALL_OPTIONS, "app": inspect.signature(App).parameters}
    for place, options in known.items():
        tested = {name.split()[1] for name in ROWS if name.startswith(place)}
        assert not set(options) - tested - set(WITHOUT_ROW[place].split())


def test_every_entry_point_has_a_column():
    assert set(entry_points()) - {name.partition(",")[0] for name in ROUTES} == WITHOUT_COLUMN


def test_every_rule_decides_a_cell_of_each_of_its_routes():
    used = {(rule_of(row, x), name) for row, x in cells() for name in (x.name, x.family)}
    assert not {(rule, name) for rule in RULES for name in rule.routes} - used


@pytest.mark.parametrize("members", [PARENTS_MAX, PARENTS_MAX + 1])
def test_a_join_has_its_options_on_both_sides_of_the_parent_limit(members, node):
    names = ("queue", "priority", "timeout", "headers", "unique_key function", "order_key template")
    rows = [ROWS[f"call {name}"] for name in names]
    given = {option: value for row in rows for option, value in row.given.items()}
    combined = Row("combined", lambda trial: all(row.holds(trial) for row in rows), given=given)
    route = Route("join", lambda trial, calls: join(trial, *calls, members), LATER)
    outcome, details = observe(combined, route, node)
    assert outcome is Outcome.APPLIED, details


def both_sides(route, limit, queues, keys, beyond):
    return [(route, limit, queues, keys, "applied"), (route, limit + 1, queues, keys, beyond)]


@pytest.mark.parametrize(
    ("route", "size", "queues", "keys", "wanted"),
    [
        # A request needs one part for each change of the queue within a key.
        *both_sides("App.enqueue_many", BATCHES_MAX, queues=2, keys=1, beyond="warned"),
        *both_sides("App.group", BATCHES_MAX, queues=2, keys=1, beyond="warned"),
        *both_sides("App.enqueue_many", BATCHES_MAX, queues=2, keys=2, beyond="applied"),
        *both_sides("Context.follow_up", FOLLOW_UPS_MAX, queues=2, keys=1, beyond="rejected"),
        *both_sides("Context.spawn", FOLLOW_UPS_MAX, queues=2, keys=1, beyond="rejected"),
        *both_sides("App.enqueue_many", TASKS_PER_ENQUEUE_MAX, queues=1, keys=1, beyond="rejected"),
        # The command sends this many lines in each request.
        *both_sides("raftq call, --app --jsonl", 1_000, queues=1, keys=1, beyond="applied"),
    ],
)
def test_an_order_key_holds_on_both_sides_of_a_size_limit(route, size, queues, keys, wanted, node):
    calls = [Call(n % keys, options={"queue": "other"} if n % queues else {}) for n in range(size)]

    def is_in_order(trial):
        sent = [(str(call.order), call.options.get("queue", trial.task.queue)) for call in calls]
        stored = [(task.options.order_key, task.queue) for task in trial.waiting(trial.client)]
        return sorted(stored, key=lambda pair: pair[0]) == sorted(sent, key=lambda pair: pair[0])

    row = Row("many", is_in_order, declared={"order_key": "{order}"}, requests=[calls])
    outcome, details = observe(row, ROUTES[route], node, runs=False)
    assert outcome == wanted, details
