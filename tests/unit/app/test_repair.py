"""A repair runs only the failed steps of a dead task, unless other work depends on the failures."""

import asyncio
from contextlib import suppress

import pytest
from tests.support.replays import Calls, Down, retry, run_out

from raftq import App, Conflict, DoNotRetry, InvalidRequest, WaitTimeout, current
from raftq.app.durable.ordering import stalls
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.repair import dry_run
from raftq.protocol import limits

PAID = ["a", "b", "mail b", "a", "mail a"]


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setattr(stalls, "OVERDUE_SECONDS", 0.05)
    return App()


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


async def pay_all(calls, people="ab"):
    async def transfer(person):
        calls.do(person)
        for _ in range(5):  # A failure arrives before the other payments.
            await asyncio.sleep(0)

    async def pay(person):
        await current().astep(person, transfer, person)
        await calls.astep(current(), f"mail {person}")

    for error in await asyncio.gather(*map(pay, people), return_exceptions=True):
        if error:
            raise error


def dead(testing, function, kind="durable"):
    job = getattr(testing.app, kind)(function).enqueue()
    assert run_out(testing, job) == "dead"
    return job


def dead_payroll(testing, calls, people="ab"):
    async def payroll():
        await pay_all(calls, people)

    return dead(testing, payroll)


def request_repair(testing, job):
    with testing.client() as client:
        client.repair(client.plan_repair(job.id))


def repair(testing, job):
    """Return "done", or the first line of the error with which the task has died again."""
    request_repair(testing, job)
    return "done" if run_out(testing, job) == "done" else job.status().errors[-1].splitlines()[0]


def test_one_repair_runs_all_failed_steps_and_no_other(testing, caplog):
    job = dead_payroll(testing, calls := Calls(a=1, b=1), "abc")
    error, plan = job.status().errors[-1], testing.client().plan_repair(job.id)
    assert f"raftq task repair {job.id}" in error and "max_attempts" in error
    assert (plan.failed, plan.later) == (["a", "b"], ["c", "mail c"])
    assert run_out(testing, retry(testing, job)) == "dead"
    calls.clear()
    assert (repair(testing, job), calls) == ("done", ["a", "b", "mail a", "mail b"])
    assert "signals_unread" not in caplog.messages


def test_one_repair_runs_all_steps_whose_own_retries_were_used_up(testing):
    calls = Calls(a=3, b=3, c=3)

    async def pay(person, backoff):
        await calls.astep(current().options(max_attempts=3, backoff=backoff), person)
        await calls.astep(current(), f"mail {person}")

    async def slow():
        await current().asleep("wait", "1h")
        await calls.astep(current(), "audit")

    async def payroll():
        branches = pay("a", "5m"), pay("b", "1s"), pay("c", "1m"), slow()
        for error in filter(None, await asyncio.gather(*branches, return_exceptions=True)):
            raise error

    job = dead(testing, payroll)
    calls.clear()
    assert repair(testing, job) == "done"
    assert sorted(calls) == ["a", "b", "c", "mail a", "mail b", "mail c"]


def test_a_step_that_fails_again_gets_the_tasks_ordinary_retries(testing):
    job = dead_payroll(testing, calls := Calls(a=3))
    assert (repair(testing, job), calls.count("a"), calls.count("b")) == ("done", 4, 1)


def test_a_refund_rejects_the_repair_and_a_later_retry_is_an_ordinary_one(testing):
    calls = Calls(deposit=1)

    def transfer():
        try:
            calls.step(current(), "deposit")
        except Down:
            calls.step(current(), "refund")
            raise

    job = dead(testing, transfer)
    for _ in range(2):
        assert "not repaired" in (error := repair(testing, job)) and "'refund'" in error
    assert run_out(testing, retry(testing, job)) == "dead"
    assert "not repaired" not in job.status().errors[-1]
    assert calls == ["deposit", "refund"]


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_refund_without_a_record_rejects_the_repair(testing, monkeypatch, is_concurrent):
    calls = Calls(a=1, refund=99)

    async def transfer():
        try:
            await (pay_all(calls) if is_concurrent else calls.astep(current(), "a"))
        except Down:
            await calls.astep(current(), "refund")

    with monkeypatch.context() as patches:
        patches.setattr(RecordOutbox, "withdraw", lambda *_, **__: None)  # A crash stores no try.
        job = dead(testing, transfer)
    calls.clear()
    assert "not repaired" in repair(testing, job)
    assert calls == []


def test_a_failure_that_an_earlier_fan_out_has_tolerated_is_kept(testing):
    calls = Calls(optional=1, a=1)

    async def payroll():
        await asyncio.gather(calls.astep(current(), "optional"), return_exceptions=True)
        await pay_all(calls)

    assert (repair(testing, dead(testing, payroll)), calls) == ("done", ["optional", *PAID])


def test_a_function_that_awaits_its_branches_through_a_queue_is_repaired(testing, monkeypatch):
    monkeypatch.setattr(dry_run, "_UNWIND_SECONDS", 0.01)
    calls = Calls(a=1)

    async def payroll():
        async def report():
            try:
                outcomes.put_nowait(await pay_all(calls))
            except Down as error:
                outcomes.put_nowait(error)

        outcomes, branch = asyncio.Queue(), asyncio.create_task(report())
        branch.add_done_callback(lambda task: task.cancelled() or task.exception())
        if error := await outcomes.get():
            raise error

    assert (repair(testing, dead(testing, payroll)), calls) == ("done", PAID)


def test_the_error_of_a_step_inside_a_step_does_not_recommend_a_repair(testing):
    calls = Calls(deposit=1)

    def deposit():
        try:
            calls.step(current(), "deposit")
        except Down:
            calls.step(current(), "refund")
            raise

    def transfer():
        current().step("outer", deposit)

    job = dead(testing, transfer)
    assert "not repaired" in repair(testing, job)
    assert run_out(testing, retry(testing, job)) == "dead"
    assert "cannot be repaired" in job.status().errors[-1]
    assert "task repair" not in job.status().errors[-1] and calls == ["deposit", "refund"]


def test_a_closed_task_is_repaired(testing):
    calls = Calls(a=1)

    async def payroll():
        with pytest.raises(WaitTimeout):
            await current().await_signal("more", timeout="1s", close=True)
        await pay_all(calls)

    assert (repair(testing, dead(testing, payroll)), calls) == ("done", PAID)


def test_a_repair_does_not_apply_to_the_next_round(testing):
    calls = Calls()

    async def payroll():
        if len(calls) in (0, len(PAID)):
            calls.failures["a"] = 1
        await pay_all(calls)
        return current().again()

    job = dead(testing, payroll)
    assert "Down: a" in repair(testing, job)
    assert run_out(testing, retry(testing, job)) == "dead"
    assert calls == [*PAID, *PAID[:3]]


def test_a_repair_that_meets_a_divergence_is_not_continued_by_a_later_retry(testing):
    calls, people = Calls(a=1), ["a", "b"]
    job = dead_payroll(testing, calls, people)
    people[1] = "c"
    assert "diverged" in repair(testing, job)
    people[1] = "b"
    assert (run_out(testing, retry(testing, job)), calls) == ("dead", PAID[:3])
    assert (repair(testing, job), calls) == ("done", PAID)


def test_a_repair_whose_progress_cannot_be_stored_ends(testing, monkeypatch):
    job = dead_payroll(testing, calls := Calls(a=1))
    monkeypatch.setattr(limits, "STEP_NOTES_BYTES_MAX", 1)
    assert "was not recorded" in repair(testing, job)
    assert calls == PAID[:3]


def test_an_ordinary_task_is_not_called_for_a_repair(testing):
    calls = Calls(a=1)

    async def payroll():
        calls.append("outside")
        try:
            await pay_all(calls)
        except Down as error:
            raise DoNotRetry from error

    job = dead(testing, payroll, "task")
    assert "@app.durable" in repair(testing, job)
    assert calls == ["outside", *PAID[:3]]


def test_the_deployment_check_does_not_perform_a_pending_repair(app, testing):
    job = dead_payroll(testing, calls := Calls(a=1))
    request_repair(testing, job)
    assert (app.replay(job), calls) == ([], PAID[:3])


def test_a_plan_is_valid_only_until_the_task_runs(testing):
    job, client = dead_payroll(testing, Calls(a=1)), testing.client()
    plan = client.plan_repair(job.id)
    with pytest.raises(InvalidRequest, match="plan_repair"):
        client.repair(job.id)
    client.retry(job.id)
    with pytest.raises(Conflict, match="only a dead task"):
        client.repair(plan)
    run_out(testing, job)
    with pytest.raises(Conflict, match="has run since"):
        client.repair(plan)


def test_a_task_that_a_retry_continues_has_no_plan(testing):
    job = dead_payroll(testing, Calls(a=99), "a")
    with pytest.raises(Conflict, match="no recorded failure"):
        testing.client().plan_repair(job.id)


def test_a_task_that_has_crashed_is_retried_first(testing):
    job, client = dead_payroll(testing, Calls(a=1)), testing.client()
    client.retry(job.id)
    (lease,) = client.lease("default", worker="killed", takes_steps=True, takes_failures=True)
    client.fail(lease.token, "killed", is_crash=True)
    run_out(testing, job)
    with pytest.raises(Conflict, match="crashed"):
        client.plan_repair(job.id)
    run_out(testing, retry(testing, job))
    assert repair(testing, job) == "done"


def test_a_failure_that_its_branch_has_caught_is_kept(testing):
    calls = Calls(declined=1, a=1)

    async def decline():
        with pytest.raises(Down):
            await calls.astep(current(), "declined")

    async def payroll():
        await asyncio.gather(decline(), pay_all(calls))

    assert (repair(testing, dead(testing, payroll)), calls) == ("done", ["declined", *PAID])


@pytest.mark.parametrize(("failing", "outcome"), [("ab", "done"), ("abc", "not repaired")])
def test_a_repair_needs_a_semaphore_slot_that_no_failed_step_holds(testing, failing, outcome):
    calls = Calls(**dict.fromkeys(failing, 1))

    async def payroll():
        async def limited(person):
            async with slots:
                await pay_all(calls, person)

        slots = asyncio.Semaphore(3)
        for error in await asyncio.gather(*map(limited, "abcdefgh"), return_exceptions=True):
            if error:
                raise error

    job = dead(testing, payroll)
    calls.clear()
    assert outcome in repair(testing, job)
    assert sorted(calls) == (["a", "b", "mail a", "mail b"] if outcome == "done" else [])


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_refund_that_either_of_two_failures_causes_rejects_the_repair(testing, is_caught):
    calls = Calls(a=1, b=1)

    async def payroll():
        payments = [asyncio.create_task(calls.astep(current(), person)) for person in "ab"]
        await asyncio.wait(payments, return_when=asyncio.FIRST_EXCEPTION)
        if any(payment.done() and payment.exception() for payment in payments):
            await calls.astep(current(), "refund all")
            await calls.astep(current(), "report")
        if is_caught:
            with suppress(Down):
                await payments[0]
        await payments[1]

    assert "'refund all', 'report' waited" in repair(testing, dead(testing, payroll))
    assert calls == ["a", "b", "refund all", "report"]


@pytest.mark.parametrize("ups_iterations", [0, 100])
def test_a_failure_that_an_earlier_race_has_replaced_is_kept(testing, ups_iterations):
    calls = Calls(dhl=1, a=1)

    async def book(courier, iterations):
        calls.do(courier)
        for _ in range(iterations):
            await asyncio.sleep(0)

    async def order():
        offers = [current().astep(name, book, name, ups_iterations) for name in ("dhl", "ups")]
        offers = [*map(asyncio.ensure_future, offers)]
        for offer in asyncio.as_completed(offers):
            with suppress(Down):
                await offer
                break
        offers[0].add_done_callback(lambda task: task.cancelled() or task.exception())
        await pay_all(calls)

    assert (repair(testing, dead(testing, order)), calls) == ("done", ["dhl", "ups", *PAID])


def test_a_timeout_of_asyncio_wait_does_not_hide_a_refund(testing, monkeypatch):
    monkeypatch.setattr(stalls, "OVERDUE_SECONDS", 60)
    calls, timeouts = Calls(ship=1), [60]

    async def order():
        shipping = asyncio.create_task(calls.astep(current(), "ship"))
        done, _ = await asyncio.wait([shipping], timeout=timeouts[0])
        if not done or shipping.exception():
            await asyncio.sleep(0.01)  # A replay waits for a call that has followed a timer.
            await calls.astep(current(), "refund")
        await shipping

    job = dead(testing, order)
    timeouts[0] = 0.5
    assert "not repaired" in repair(testing, job)
    assert calls == ["ship", "refund"]


def test_a_request_ends_with_the_attempt_of_a_worker_that_ignores_it(testing):
    job, client = dead_payroll(testing, calls := Calls(a=1)), testing.client()
    request_repair(testing, job)
    testing.advance("1s")
    (lease,) = client.lease("default", worker="old", takes_steps=True, takes_failures=True)
    client.fail(lease.token, "Down: a", is_final=True)
    assert (run_out(testing, retry(testing, job)), calls) == ("dead", PAID[:3])
    assert (repair(testing, job), calls) == ("done", PAID)


def test_a_retry_finishes_gathered_payments_whose_own_retries_were_used_up(testing):
    calls = Calls(a=99, c=99)

    async def payroll():
        patient = current().options(max_attempts=3)
        await asyncio.gather(*(calls.astep(patient, person) for person in "abc"))

    job = dead(testing, payroll)
    calls.failures.clear()
    calls.clear()
    assert (run_out(testing, retry(testing, job)), calls) == ("done", ["a", "c"])
