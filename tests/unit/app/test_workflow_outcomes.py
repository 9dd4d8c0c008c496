"""Workflows on the real state machine: large joins, callbacks and cancellation."""

from typing import Any

import pytest

from raftq.app.errors import TaskFailed
from raftq.protocol import limits
from raftq.protocol.fields import TaskState
from raftq.worker import App, FailedTask, Jobs


class Shop:
    """An App whose tasks record their calls."""

    def __init__(self) -> None:
        self.app = App()
        self.notes: list[Any] = []

        @self.app.task
        def one(number: int) -> int:
            return number

        @self.app.task
        def add(result: int, more: int = 1) -> int:
            return result + more

        @self.app.task
        def total(numbers: list[int]) -> int:
            return sum(numbers)

        @self.app.task(attempts_max=1)
        def fail() -> int:
            raise ZeroDivisionError("no paper")

        @self.app.task
        def note(what: Any, where: str) -> None:
            self.notes.append((where, what))

        @self.app.task
        def alert(failure: FailedTask, where: str) -> None:
            self.notes.append((where, failure))

        self.one, self.add, self.total, self.fail = one, add, total, fail
        self.note, self.alert = note, alert


def test_a_join_of_no_members_gets_an_empty_list() -> None:
    shop = Shop()
    group, total = shop.app.group(shop.one.s(n) for n in range(0)), shop.total.s()
    with shop.app.testing() as testing:
        alone = group.join(total).enqueue()
        behind = shop.app.chain(shop.one.s(1), group, total).enqueue()
        first, *_ = behind.flow()
        testing.run_pending()
        assert (alone.result(), behind.result()) == (0, 0)
        assert behind.status().options is not None, "it still waits for what is before the group"
        assert first.result() == 1
        jobs = Jobs(group.enqueue())
        assert (jobs, jobs.results(), jobs.statuses()) == ([], [], [])
        jobs.cancel()
        assert shop.app.enqueue_many([]) == []


@pytest.mark.slow
def test_a_join_of_more_members_than_a_task_can_have_parents_gets_them_in_order() -> None:
    shop = Shop()

    @shop.app.task
    def last_two(numbers: list[int]) -> list[int]:
        return [len(numbers), *numbers[-2:]]

    with shop.app.testing() as testing:
        job = shop.app.group(shop.one.s(n) for n in range(2_001)).join(last_two.s()).enqueue()
        testing.run_pending()
        assert job.result() == [2_001, 1_999, 2_000]


@pytest.mark.parametrize("policy", ["cancel", "run"])
def test_a_large_join_keeps_the_policy_of_its_task(
    policy: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PARENTS_MAX", 10)
    shop = Shop()

    @shop.app.task(on_parent_failure=policy)
    def missing(numbers: list[int | None]) -> int:
        return numbers.count(None)

    members = [shop.fail.s(), *(shop.one.s(n) for n in range(limits.PARENTS_MAX))]
    with shop.app.testing() as testing:
        job = shop.app.group(members).join(missing.s()).enqueue()
        testing.run_pending(fail_fast=False)
        if policy == "run":
            assert job.result() == 1
        else:
            with pytest.raises(TaskFailed, match="ZeroDivisionError: no paper"):
                job.result()


def test_on_success_receives_the_result_and_on_failure_the_error() -> None:
    shop = Shop()
    good = shop.app.chain(shop.one.s(1), shop.add.s(1))
    bad = shop.app.chain(shop.fail.s(), shop.add.s(), shop.add.s())
    with shop.app.testing() as testing:
        jobs = [
            work.on_success(shop.note.s("done")).on_failure(shop.alert.s("failed")).enqueue()
            for work in (good, bad)
        ]
        testing.run_pending(fail_fast=False)
        assert jobs[0].result() == 2, "the job is that of the flow, not of who follows"
        first, *_ = jobs[1].flow()
    (success, (where, failure)) = shop.notes
    assert success == ("done", 2) and where == "failed"
    assert (failure.task_id, failure.state) == (jobs[1].id, TaskState.CANCELLED)
    assert (failure.began_with, failure.remote_type) == (first.id, "ZeroDivisionError")
    assert "no paper" in str(failure) and "in fail" in failure.remote_traceback


def test_a_failure_that_takes_several_entries_to_spread_runs_its_callback(monkeypatch) -> None:
    monkeypatch.setattr(limits, "CHILDREN_PER_ENTRY_MAX", 1)
    shop = Shop()
    chain = shop.app.chain(shop.fail.s(), *[shop.add.s() for _ in range(5)])
    with shop.app.testing() as testing:
        chain.on_failure(shop.alert.s("failed")).enqueue()
        testing.run_pending(fail_fast=False)
    assert [where for where, _ in shop.notes] == ["failed"]


def test_a_workflow_is_listed_and_cancelled_by_its_job_or_id() -> None:
    shop = Shop()
    group = shop.app.group([shop.add.s(1), shop.add.s(2)])
    for is_known in (True, False):
        with shop.app.testing() as testing:
            job = shop.app.chain(shop.one.s(0), group, shop.total.s(), shop.add.s()).enqueue()
            assert [each.id for each in shop.app.job(job.id).flow()] == [e.id for e in job.flow()]
            testing.run_one()
            if is_known:
                job.cancel()
            else:
                shop.app.job(job.id).flow().cancel()
            states = [each.state for each in job.flow().statuses()]
            assert states == [TaskState.DONE, *[TaskState.CANCELLED] * 4]
            assert not testing.run_pending()


def test_cancelling_a_workflow_also_cancels_its_callbacks() -> None:
    shop = Shop()
    with shop.app.testing() as testing:
        shop.one.s(1).on_failure(shop.alert.s("failed")).enqueue().cancel()
        assert not testing.run_pending()


def test_the_jobs_of_a_group_are_waited_for_and_cancelled_as_one() -> None:
    shop = Shop()
    group = shop.app.group([shop.app.chain(shop.one.s(1), shop.add.s()), shop.one.s(3)])
    with shop.app.testing() as testing:
        jobs = Jobs(group.enqueue())
        testing.run_pending()
        assert jobs.results() == [2, 3]
        Jobs(group.enqueue()).cancel()
        assert not testing.run_pending()
