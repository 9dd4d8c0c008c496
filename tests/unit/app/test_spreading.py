"""An App with spread queues rejects what needs the home group, even with only one group."""

from datetime import UTC, datetime
from uuid import UUID, uuid4

import pytest
from tests.support.asyncs import asynchronous

from raftq import App, FailedTask, Hook, InvalidRequest, InvalidStep, InvalidTask, current
from raftq.app.application.declarations import SharedTasks
from raftq.protocol import limits
from raftq.protocol.placement import HOME, spread_group

KEYS = [
    {"unique_key": "k"},
    {"order_key": "k"},
    {"limit_key": "k"},
    {"unique_key": "n-{number}"},
    {"order_key": lambda number: str(number)},
    {"limit_key": "n-{number}"},
    {"debounce": "1s"},
    {"confirm_within": "1m"},
]
LIMITS = [{"concurrency": 2}, {"rate": "5/s"}]


def double(number: int) -> int:
    return 2 * number


def total(numbers: list[int]) -> int:
    return sum(numbers)


def report(failure: FailedTask) -> str:
    return "reported"


class Program:
    def __init__(self, **options):
        self.app = app = App(spread=["wide"], backoff=None, **options)
        self.wide = app.task(queue="wide")(double)
        self.total = app.task(queue="wide")(total)
        self.plain = app.task(queue="plain", name="plain")(double)

    def run_inside(self, queue, body):
        """Run a function as a task, with everything that it starts, and return its job."""
        task = self.app.task(queue=queue, name="inside", max_attempts=1)(body)
        with self.app.testing() as testing:
            job = task.enqueue()
            testing.run_pending()
            return job.result(), [each.id for each in testing.enqueued()]


@pytest.fixture
def program():
    return Program()


def group_of(job):
    return spread_group(getattr(job, "id", job).bytes)


def named(options):
    return next(iter(options))


# ---------------------------------------------------------------- declarations and options


@pytest.mark.parametrize("options", KEYS + LIMITS, ids=named)
def test_a_declaration_that_needs_the_home_group_is_rejected(program, options):
    with pytest.raises(InvalidTask, match=f"'wide'.*{named(options)}.*spread=False"):
        program.app.task(queue="wide", name="other", **options)(double)
    assert "other" not in program.app.tasks


@pytest.mark.parametrize("options", [*KEYS, {"depends_on": uuid4()}], ids=named)
def test_call_options_that_need_the_home_group_are_rejected(program, options):
    for reach in (
        lambda: program.wide.options(**options),
        lambda: program.plain.options(**options).options(queue="wide"),
        lambda: program.wide.options(spread=False, **options).options(spread=True),
    ):
        with pytest.raises(InvalidRequest, match=f"{named(options)}.*spread=False"):
            reach()
    program.wide.options(queue="plain", **options)


@pytest.mark.parametrize("options", KEYS + LIMITS, ids=named)
def test_a_task_that_is_not_spread_keeps_every_feature(program, options):
    task = program.app.task(queue="wide", name="other", spread=False, **options)(double)
    with program.app.testing():
        assert group_of(task.enqueue(1)) is None
    with pytest.raises(InvalidRequest, match="spread=False"):
        task.options(spread=True)


@pytest.mark.parametrize("options", [{"confirm_within": "1m"}, {}])
def test_a_task_with_a_check_is_rejected(program, options):
    with pytest.raises(InvalidTask, match="confirm_within"):
        program.app.task(queue="wide", name="other", check_queue="checks", **options)(double)


def test_a_batch_task_follows_the_same_rules():
    def store(rows: list[int]) -> list[int]:
        return rows

    with pytest.raises(InvalidTask, match="concurrency"):
        App(spread="rows").batch(queue="rows", size=2, concurrency=1)(store)
    app = App(spread="rows")
    task = app.batch(queue="rows", size=2)(store)
    with app.testing() as testing:
        jobs = [task.enqueue(1), task.enqueue(2)]
        testing.run_pending()
        assert app.gather(jobs) == [1, 2] and set(map(group_of, jobs)) == {HOME}


@pytest.mark.parametrize("is_app_first", [True, False])
def test_a_shared_task_follows_the_rules_of_its_app(monkeypatch, is_app_first):
    monkeypatch.setattr("raftq.app.application.app.shared", shared := SharedTasks())
    task = shared.task(queue="wide")(double)
    keyed = task.options(unique_key="k")
    app = App(spread="wide")
    with app.testing():
        assert group_of(task.enqueue(1)) == HOME
        with pytest.raises(InvalidRequest, match="unique_key"):
            keyed.enqueue(1)
    if not is_app_first:
        monkeypatch.setattr("raftq.app.application.app.shared", shared := SharedTasks())
    with pytest.raises(InvalidTask, match="order_key"):
        shared.task(queue="wide", order_key="k")(total)
        assert not is_app_first
        App(spread="wide")


@pytest.mark.slow
def test_a_two_phase_task_of_django_cannot_be_spread(program):
    from raftq.django.transactions import enqueue_with_commit

    with program.app.testing(), pytest.raises(InvalidRequest, match="spread=False"):
        enqueue_with_commit(program.wide.draft(1))


def test_no_task_can_depend_on_a_spread_task(program):
    with program.app.testing():
        with pytest.raises(InvalidRequest, match="one chain"):
            program.plain.options(depends_on=program.wide.enqueue(1).id)
        parent = program.wide.options(spread=False).enqueue(1)
        program.plain.options(depends_on=parent.id).enqueue(2)


@pytest.mark.parametrize("value", ["no", 0, 1, ["wide"]])
def test_the_option_is_true_or_false(program, value):
    with pytest.raises(InvalidRequest, match=r"spread.*True or False"):
        program.wide.options(spread=value)
    with pytest.raises(InvalidTask, match=r"spread.*True or False"):
        program.app.task(name="other", spread=value)(double)


@pytest.mark.parametrize(
    "value", [True, None, 3, b"wide", [1], [["wide"]], [""], "a,b", ["wide*"], {"wide": False}]
)
def test_the_app_takes_only_names_of_queues(value):
    with pytest.raises(InvalidRequest, match="queue"):
        App(spread=value)


def test_an_app_cannot_spread_more_queues_than_a_cluster():
    with pytest.raises(InvalidRequest, match=str(limits.SPREAD_QUEUES_MAX)):
        App(spread=[f"q{each}" for each in range(limits.SPREAD_QUEUES_MAX + 1)])


# ---------------------------------------------------------------- ids


def test_only_tasks_of_spread_queues_without_an_id_of_their_own_get_spread_ids(program):
    own = uuid4()
    with program.app.testing() as testing:
        for options in ({}, {"fair_key": "{number}"}, {"delay": "2h"}, {"expires": "1m"}):
            assert group_of(program.wide.options(**options).enqueue(1)) == HOME
        assert group_of(program.plain.options(queue="wide").enqueue(1)) == HOME
        assert group_of(program.plain.options(spread=True).enqueue(1)) is None
        assert program.wide.options(id=own).enqueue(1).id == own
        later = program.wide.options(
            not_before=datetime.fromtimestamp(testing.clock.wall_ms / 1_000 + 60, UTC)
        )
        assert group_of(later.enqueue(1)) == HOME


def test_a_draft_that_is_sent_twice_creates_one_task(program):
    with program.app.testing() as testing:
        first, second, seen = (program.wide.draft(each) for each in range(3))
        drafts, seen_id = [first, second, seen, program.plain.draft(4), second], seen.id
        assert [first.enqueue().created, first.enqueue().created] == [True, False]
        jobs = program.app.enqueue_many(drafts)
        assert [each.created for each in jobs[:4]] == [False, True, True, True]
        again = program.app.enqueue_many(drafts)
        assert [x.id for x in again] == [x.id for x in jobs] == [x.id for x in drafts]
        assert not any(each.created for each in again) and seen.id == seen_id
        assert len(testing.run_pending()) == 4


@asynchronous
async def test_the_async_methods_place_tasks_too(program):
    async with program.app.testing() as testing:
        draft = program.wide.draft(2)
        jobs = [
            await program.wide.aenqueue(1),
            await draft.aenqueue(),
            *await program.app.aenqueue_many([draft, program.wide.draft(3)]),
            await (program.wide.s(2) | program.wide.s()).aenqueue(),
        ]
        await testing.arun_pending()
        assert await program.app.agather(jobs) == [2, 4, 4, 6, 8]
        assert set(map(group_of, jobs)) == {HOME}


def test_hooks_see_the_final_id():
    class Recorder(Hook):
        def enqueuing(self, outgoing):
            seen.append(outgoing.task_id)

    seen = []
    program = Program(hooks=[Recorder()])
    with program.app.testing():
        jobs = [program.wide.enqueue(1), program.wide.draft(2).enqueue()]
        jobs += program.app.enqueue_many([program.wide.draft(3)])
        jobs += program.app.group([program.wide.s(4)]).enqueue()
    assert [each.id for each in jobs] == seen


# ---------------------------------------------------------------- workflows


@pytest.mark.parametrize(
    ("last", "group"),
    [({}, HOME), ({"queue": "plain"}, None), ({"spread": False}, None), ({"id": uuid4()}, None)],
    ids=["spread", "other queue", "not spread", "own id"],
)
@pytest.mark.parametrize("members", [2, 7], ids=["direct", "through joins"])
def test_a_workflow_is_spread_as_a_whole_or_not_at_all(program, last, group, members, monkeypatch):
    monkeypatch.setattr(limits, "PARENTS_MAX", 3)
    app = program.app
    flow = app.group(program.wide.s(1) for _ in range(members)) | program.total.options(**last).s()
    with app.testing() as testing:
        job = flow.on_failure(app.task(queue="wide")(report).s()).enqueue()
        testing.run_pending()
        assert job.result() == 2 * members
        assert set(map(group_of, testing.enqueued())) == {group}


def test_a_join_of_more_than_1000_tasks_is_spread(program):
    flow = program.app.group(program.wide.s(1) for _ in range(1_001)) | program.total.s()
    with program.app.testing() as testing:
        flow.enqueue()
        assert [*map(group_of, testing.enqueued())] == [HOME] * 1_005


@pytest.mark.parametrize(("queue", "group"), [("wide", HOME), ("plain", None)])
def test_a_failure_callback_runs_wherever_its_workflow_is(program, queue, group):
    callback = program.app.task(queue=queue)(report)
    with program.app.testing() as testing:
        testing.fail_next(ValueError("no"), task=program.wide)
        program.wide.options(max_attempts=1).s(1).on_failure(callback.s()).enqueue()
        assert testing.run_pending(fail_fast=False)[-1].result == "reported"
        assert set(map(group_of, testing.enqueued())) == {group}


# ---------------------------------------------------------------- follow-ups and children

STARTS = pytest.mark.parametrize(
    "start",
    [lambda work: current().follow_up(work), lambda work: current().spawn("child", work)],
    ids=["follow_up", "spawn"],
)
NOT_SPREAD = [
    lambda program: program.plain.draft(1),
    lambda program: program.wide.options(spread=False).draft(1),
    lambda program: program.wide.options(id=uuid4()).draft(1),
    lambda program: program.wide.s(1) | program.plain.s(),
]


@STARTS
@pytest.mark.parametrize("work", NOT_SPREAD, ids=["queue", "option", "id", "workflow"])
def test_only_a_task_that_is_not_spread_can_start_one_that_is_not(start, work):
    def body() -> None:
        start(work(program))

    program = Program()
    with pytest.raises(InvalidRequest, match="must be spread too"):
        program.run_inside("wide", body)
    program = Program()
    assert len(program.run_inside("plain", body)[1]) > 1


@STARTS
@pytest.mark.parametrize("queue", ["wide", "plain"])
def test_any_task_can_start_spread_work(program, start, queue):
    def body() -> None:
        start(program.wide.s(1) | program.wide.options(delay="2h").s())
        current().follow_up(program.wide.options(delay="2h").draft(1))

    assert [*map(group_of, program.run_inside(queue, body)[1][1:])] == [HOME] * 3


def test_a_spread_task_can_enqueue_anything_by_itself(program):
    def body() -> UUID:
        return program.plain.options(unique_key="k").enqueue(1).id

    assert group_of(program.run_inside("wide", body)[0]) is None


@pytest.mark.parametrize("queue", ["wide", "plain"])
def test_a_task_joins_the_children_that_it_spawned_even_after_a_replay(program, queue):
    def body() -> list[int]:
        run = current()
        one = run.spawn("one", program.wide.draft(1))
        many = run.spawn("many", program.app.group([program.wide.s(2), program.wide.s(3)]))
        return [run.join("first", one), *run.join("rest", many)]

    assert program.run_inside(queue, body)[0] == [2, 4, 6]


@pytest.mark.parametrize(("own", "other"), [("wide", "wide"), ("wide", "plain"), ("plain", "wide")])
def test_a_join_of_a_task_that_may_be_in_another_group_is_rejected(program, own, other):
    def body() -> None:
        current().join("other", program.wide.options(queue=other).enqueue(1))

    with pytest.raises(InvalidStep, match="start it with spawn"):
        program.run_inside(own, body)
