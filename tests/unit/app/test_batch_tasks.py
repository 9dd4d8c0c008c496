"""Declaring batch tasks, and running them in testing mode."""

from dataclasses import dataclass

import pytest
from tests.support.asyncs import asynchronous

from raftq import App, DoNotRetry, InvalidArguments, InvalidTask, KeyTaken, Secret, current


@dataclass
class Point:
    x: int


def numbers(items: list[int]) -> list[int]:
    return items


def test_items_and_results_are_decoded_by_the_annotations_of_the_lists():
    app = App()

    @app.batch(size=2, unique_key="point-{item.x}")
    def mirror(points: list[Point]) -> list[Point | ValueError]:
        return [Point(-each.x * len(points)) for each in points]

    with app.testing() as testing:
        jobs = [mirror.enqueue(Point(x)) for x in (1, 2, 3)]
        with pytest.raises(InvalidArguments):
            mirror.enqueue([Point(1)])
        with pytest.raises(KeyTaken):
            mirror.enqueue(Point(1))
        assert len(testing.run_pending()) == 3
        assert app.gather(jobs) == [Point(-2), Point(-4), Point(-3)]
    assert mirror([Point(1)]) == [Point(-1)]


@asynchronous
async def test_a_batch_task_can_be_part_of_a_chain():
    app = App()

    @app.task
    def double(number: int) -> int:
        return 2 * number

    @app.batch()
    async def add_size(items: list[int]) -> list[int]:
        return [each + len(items) for each in items]

    async with app.testing() as testing:
        jobs = [await (double.s(n) | add_size.s() | double.s()).aenqueue() for n in (1, 2)]
        await testing.arun_pending()
        assert await app.agather(jobs) == [8, 12]


def test_bisection_finds_scattered_bad_items_and_gives_up_during_an_outage():
    app, calls = App(), []

    @app.batch(size=100, backoff="1m")
    def check(items: list[int]) -> None:
        calls.append(items)
        if min(items) < 0:
            raise DoNotRetry("negative")

    with app.testing() as testing:
        items = [-1 if n % 10 == 0 else n for n in range(100)]
        app.enqueue_many([check.draft(each) for each in items])
        states = [run.state for run in testing.run_pending(fail_fast=False)]
        assert states == ["dead" if each < 0 else "done" for each in items]

        calls.clear()
        app.enqueue_many([check.draft(-1) for _ in range(100)])
        states = [run.state for run in testing.run_pending(fail_fast=False)]
        assert len(calls) == 21
        assert states.count("dead") == calls.count([-1])  # Untested items may be good.
        assert set(states) == {"dead", "scheduled"}


def test_adjacent_bad_items_cost_the_good_ones_no_attempt():
    app = App()

    @app.batch(size=100, max_attempts=1)
    def check(items: list[int]) -> None:
        if min(items) < 10:
            raise ValueError("too small")

    with app.testing() as testing:
        app.enqueue_many([check.draft(each) for each in range(100)])
        states = [run.state for run in testing.run_pending(fail_fast=False)]
        assert states == ["dead"] * 10 + ["done"] * 90


def test_forced_failures_and_crashes_affect_one_item():
    app = App()
    task = app.batch(backoff="1m")(numbers)
    with app.testing() as testing:
        for each in (1, 2, 3):
            task.enqueue(each)
        assert testing.kill_worker(after_run=True).result == 1
        testing.fail_next(ConnectionError)
        assert [run.state for run in testing.run_pending()] == ["scheduled", "done", "done"]


def test_an_unstorable_result_fails_alone():
    app = App()

    @app.batch()
    def blobs(sizes: list[int]) -> list[bytes]:
        return [bytes(size) for size in sizes]

    with app.testing() as testing:
        for size in (1_000_000, 2_000_000, 1_000_000):
            blobs.enqueue(size)
        assert [x.state for x in testing.run_pending(fail_fast=False)] == ["done", "dead", "done"]


@pytest.mark.parametrize(
    "use",
    [
        lambda run, task: run.follow_up(task.draft(1)),
        lambda run, task: run.parents(),
        lambda run, task: run.step("one", int),
        lambda run, task: run.sleep("nap", "1s"),
    ],
)
def test_features_of_single_tasks_are_rejected_in_a_batch_function(use):
    app = App()

    @app.batch()
    def misuse(items: list[int]) -> None:
        use(current(), misuse)

    with app.testing() as testing:
        misuse.enqueue(1)
        assert "cannot be used in the batch function 'misuse'" in str(testing.run_one().error)


def test_a_secret_list_makes_its_items_secret():
    @App().batch(unique_key="{item}")
    def log_in(passwords: Secret[list[str]]) -> None: ...

    with pytest.raises(InvalidTask, match="secret"):
        log_in.validate()


def two_lists(left: list[int], right: list[int]) -> None: ...
def one_item(item: str) -> None: ...
def one_result(items: list[int]) -> int: ...


@pytest.mark.parametrize(
    ("options", "function", "problem"),
    [
        ({"size": 0}, numbers, "size is 0"),
        ({"size": 1_001}, numbers, "size is 1001"),
        ({"wait": "6m"}, numbers, "wait is too long"),
        ({"wait": "soon"}, numbers, "wait"),
        ({"wait": "2s", "expires": "1s"}, numbers, "expires must be longer"),
        ({}, two_lists, "one argument"),
        ({}, one_item, "its parameter is str"),
        ({}, one_result, "its result is int"),
    ],
)
def test_invalid_declarations_are_rejected(options, function, problem):
    with pytest.raises(InvalidTask, match=problem):
        App().batch(**options)(function).validate()


def test_a_batch_task_has_a_queue_of_its_own():
    app = App()
    app.task(one_item)
    with pytest.raises(InvalidTask, match="queue of its own"):
        app.batch(queue="default")(numbers)
    app.batch()(numbers)
    with pytest.raises(InvalidTask, match="queue of its own"):
        app.task(queue="numbers")(two_lists)
