"""Waiting for results: successes, failures and timeouts."""

import asyncio
import time
from collections.abc import AsyncGenerator
from uuid import UUID, uuid4

import pytest
from msgspec import structs
from tests.support.asyncs import asynchronous, in_virtual_time
from tests.support.fakes.fake_access import FakeAccess
from tests.support.fakes.run_control import Control

from raftq.app.context import Context, running_as
from raftq.app.errors import ResultTimeout, TaskFailed, UnreadableResult
from raftq.app.jobs import waiting
from raftq.app.jobs.job import Job
from raftq.app.tasks.task import Task
from raftq.protocol.errors import Forbidden, InvalidRequest, NoLeader, UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Cause
from raftq.worker import App


class MailboxFull(Exception):
    """An exception in the App's `remote_exceptions`."""


class Odd(Exception):
    """An exception whose constructor does not take a message."""

    def __init__(self, one: int, two: int) -> None:
        super().__init__(one, two)


class Prepared:
    """An App on a fake cluster, with one task that returns ids."""

    def __init__(self) -> None:
        self.app = App(remote_exceptions=[MailboxFull, Odd])
        self.app.access = self.access = FakeAccess()
        self.task: Task[[int], UUID] = self.app.task(_find)

    def end_when_asked(self, *jobs: Job[UUID], after: int = 1) -> None:
        """Finish the first job after more polls, and each other job one poll later."""
        often = {job.id.bytes: after + number for number, job in enumerate(jobs)}

        def on_asked(task_id: bytes) -> None:
            if self.access.asked.count(task_id) > often.get(task_id, 1_000_000):
                self.done(UUID(bytes=task_id))

        self.access.on_asked = on_asked

    def done(self, id: UUID) -> None:
        """Finish a task with its own id as the result."""
        self.access.end(id, TaskState.DONE, self.task.encode_result(id))


def _find(number: int) -> UUID:
    return UUID(int=number)


def test_a_result_is_decoded_by_the_return_annotation() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.end_when_asked(job, after=3)
    assert job.result(timeout="10s") == job.id
    asked = len(prepared.access.asked)
    assert job.result() == job.id
    assert len(prepared.access.asked) == asked, "what has ended is not asked for again"


def test_a_job_can_be_found_again_by_its_id() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.done(job.id)
    assert prepared.task.job(str(job.id)).result() == job.id
    assert prepared.app.job(job.id).result() == str(job.id), "without the type, as it is stored"
    assert prepared.app.job(job.id).status().state is TaskState.DONE


def test_an_invalid_id_is_rejected() -> None:
    prepared = Prepared()
    for find in (prepared.task.job, prepared.app.job):
        with pytest.raises(InvalidRequest, match="invalid task id 'job-1 '"):
            find("job-1 ")


def test_a_task_that_returned_nothing_has_the_result_none() -> None:
    app = App()
    app.access = access = FakeAccess()

    @app.task
    def work() -> None: ...

    job = work.enqueue()
    access.end(job.id, TaskState.DONE)
    waited: object = app.job(job.id).result()
    assert waited is None


def test_a_timeout_reports_the_state_of_the_task() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    began = time.monotonic()
    with pytest.raises(
        ResultTimeout, match=f"{job.id} did not finish in time; it is ready"
    ) as late:
        job.result(timeout="100ms")
    assert (late.value.task_id, late.value.state) == (job.id, TaskState.READY)
    assert time.monotonic() - began >= 0.1
    assert isinstance(late.value, TimeoutError)
    prepared.done(job.id)
    assert job.result(timeout=0) == job.id, "a wait of no length asks once"


def test_a_task_that_the_cluster_does_not_know_is_unknown_at_once() -> None:
    prepared = Prepared()
    with pytest.raises(UnknownTask, match="never enqueued, or it finished so long ago"):
        prepared.task.job(uuid4()).result()
    with pytest.raises(UnknownTask):
        prepared.app.job(uuid4()).status()


def test_a_dead_task_reports_its_last_exception() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    text = "mail.smtp.Refused: no such\nbox\n\nTraceback (most recent call last):\n  File …\n"
    prepared.access.end(job.id, TaskState.DEAD, None, "lease ran out (worker w)", text)
    with pytest.raises(
        TaskFailed, match=r"is dead after 2 failures.*: mail.smtp.Refused"
    ) as failed:
        job.result()
    error = failed.value
    assert (error.task_id, error.state) == (job.id, TaskState.DEAD)
    assert (error.remote_type, error.remote_message) == ("mail.smtp.Refused", "no such\nbox")
    assert error.remote_traceback == "Traceback (most recent call last):\n  File …\n"
    assert error.reasons == ["lease ran out (worker w)", text]
    assert error.cause is None, "an error text never causes an import"


def test_a_task_cancelled_by_its_parent_reports_the_parent_error() -> None:
    prepared = Prepared()
    job, first = prepared.task.enqueue(1), uuid4()
    prepared.access.end(job.id, TaskState.CANCELLED)
    cause = Cause(first.bytes, "mail", TaskState.DEAD, "ZeroDivisionError: by zero")
    status = structs.replace(prepared.access.statuses[job.id.bytes], cause=cause)
    prepared.access.statuses[job.id.bytes] = status
    with pytest.raises(TaskFailed) as failed:
        job.result()
    error = failed.value
    assert str(error) == (
        f"task {job.id} is cancelled, because task {first} of queue 'mail' is dead: "
        "ZeroDivisionError: by zero"
    )
    assert (error.task_id, error.state) == (job.id, TaskState.CANCELLED)
    assert (error.began_with, error.remote_type) == (first, "ZeroDivisionError")
    assert isinstance(error.cause, ZeroDivisionError)


def reason(kind: type[Exception]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}: full\n\nTraceback (most recent call last):\n"


@pytest.mark.parametrize(
    ("text", "kind", "message"),
    [
        (reason(MailboxFull), MailboxFull, "full"),
        ("ZeroDivisionError: division by zero", ZeroDivisionError, "division by zero"),
        ("TimeoutError: ", TimeoutError, ""),
    ],
)
def test_the_cause_is_a_registered_or_builtin_exception(
    text: str, kind: type[Exception], message: str
) -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.access.end(job.id, TaskState.DEAD, None, text)
    with pytest.raises(TaskFailed) as failed:
        job.result()
    assert type(failed.value.cause) is kind and str(failed.value.cause) == message


@pytest.mark.parametrize(
    "text",
    [
        reason(Odd),  # Its constructor does not take a message.
        "SystemExit: 1",  # Not an Exception: raising it again would exit the caller.
        "os.system: rm",
        "subprocess.CalledProcessError: 1",
        "lease ran out (worker w)",
        "",
        "\n\nTraceback (most recent call last):\n",
    ],
)
def test_the_cause_is_none_if_it_cannot_be_recreated(text: str) -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.access.end(job.id, TaskState.DEAD, None, text)
    with pytest.raises(TaskFailed) as failed:
        job.result()
    assert failed.value.cause is None and failed.value.reasons == [text]


def test_a_mismatched_result_raises_with_its_bytes() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.access.end(job.id, TaskState.DONE, b"\x01")
    with pytest.raises(UnreadableResult) as unreadable:
        job.result()
    assert unreadable.value.raw == b"\x01"


def test_a_wait_outlives_a_cluster_without_a_leader() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.access.problems += [NoLeader("none"), NoLeader("none")]
    prepared.done(job.id)
    assert job.result(timeout="30s") == job.id


def test_an_outage_until_the_deadline_raises_unavailable() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.access.problems += [NoLeader("none")] * 1_000
    with pytest.raises(NoLeader):
        job.result(timeout="50ms")


def test_a_rejected_poll_aborts_the_wait() -> None:
    prepared = Prepared()
    job = prepared.task.enqueue(1)
    prepared.access.problems.append(Forbidden("no"))
    with pytest.raises(Forbidden):
        job.result()


# ---------------------------------------------------------------- many jobs


def enqueued(prepared: Prepared, count: int) -> list[Job[UUID]]:
    return prepared.app.enqueue_many([prepared.task.draft(each) for each in range(count)])


def test_gather_returns_results_in_the_order_of_the_jobs() -> None:
    prepared = Prepared()
    jobs = enqueued(prepared, 5)
    prepared.end_when_asked(*reversed(jobs))
    twice = [*jobs, jobs[0]]
    assert prepared.app.gather(twice, timeout="20s") == [job.id for job in twice]
    assert prepared.app.gather([]) == []


@asynchronous
async def test_agather_does_what_gather_does() -> None:
    prepared = Prepared()
    jobs = await prepared.app.aenqueue_many([prepared.task.draft(each) for each in range(5)])
    prepared.end_when_asked(*jobs)
    assert await prepared.app.agather(jobs, timeout="20s") == [job.id for job in jobs]


def test_gather_raises_the_first_failure_without_waiting_for_the_rest() -> None:
    prepared = Prepared()
    jobs = enqueued(prepared, 3)
    prepared.access.end(jobs[2].id, TaskState.DEAD, None, "ValueError: bad")
    with pytest.raises(TaskFailed, match="ValueError: bad"):
        prepared.app.gather(jobs)


def test_as_completed_yields_jobs_as_they_finish() -> None:
    prepared = Prepared()
    jobs = enqueued(prepared, 4)
    order = [jobs[2], jobs[0], jobs[3], jobs[1]]
    prepared.end_when_asked(order[0])
    came: list[Job[UUID]] = []
    for job in prepared.app.as_completed(jobs, timeout="20s"):
        asked = prepared.access.asked.count(job.id.bytes)
        assert job.result() == job.id
        assert prepared.access.asked.count(job.id.bytes) == asked
        came.append(job)
        # The jobs are polled concurrently, so the next one finishes only after this one has come.
        prepared.end_when_asked(*order[len(came) :][:1])
    assert came == order


@asynchronous
async def test_as_completed_works_with_async_for() -> None:
    prepared = Prepared()
    jobs = await prepared.app.aenqueue_many([prepared.task.draft(each) for each in range(3)])
    order, came = list(reversed(jobs)), []
    prepared.end_when_asked(order[0])
    async for job in prepared.app.as_completed(jobs, timeout="20s"):
        came.append(job)
        prepared.end_when_asked(*order[len(came) :][:1])
    assert came == order


def test_as_completed_also_yields_failed_and_unknown_jobs() -> None:
    prepared = Prepared()
    (dead,) = enqueued(prepared, 1)
    prepared.access.end(dead.id, TaskState.DEAD, None, "ValueError: bad")
    unknown = prepared.task.job(uuid4())
    errors: list[type[Exception]] = []
    for job in prepared.app.as_completed([dead, unknown]):
        with pytest.raises((TaskFailed, UnknownTask)) as raised:
            job.result()
        errors.append(raised.type)
    assert errors == [TaskFailed, UnknownTask]


def test_all_jobs_share_one_deadline() -> None:
    prepared = Prepared()
    done, slow = enqueued(prepared, 2)
    prepared.done(done.id)
    came: list[Job[UUID]] = []
    with pytest.raises(ResultTimeout, match=str(slow.id)):
        for job in prepared.app.as_completed([done, slow], timeout="100ms"):
            came.append(job)
    assert came == [done]


def test_thousands_of_jobs_are_polled_in_windows() -> None:
    prepared = Prepared()
    jobs = enqueued(prepared, 1_000)
    for job in jobs[1:]:
        prepared.done(job.id)
    prepared.end_when_asked(jobs[0], after=40)
    came = list(prepared.app.as_completed(jobs, timeout="30s"))
    assert came[-1] is jobs[0] and set(came) == set(jobs)
    # Each window is polled on its own loop here, and unfinished tasks are polled again there.
    assert len(prepared.access.waits) <= 1_050


@asynchronous
async def test_a_finished_task_outside_the_window_is_found_soon(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(waiting, "_WINDOW", 2)
    prepared = Prepared()
    jobs = await prepared.app.aenqueue_many([prepared.task.draft(each) for each in range(4)])
    prepared.done(jobs[3].id)
    completing = aiter(prepared.app.as_completed(jobs, timeout="60s"))
    async with asyncio.timeout(20):
        assert await anext(completing) is jobs[3]
    assert isinstance(completing, AsyncGenerator)
    await completing.aclose()


@in_virtual_time
async def test_a_timeout_reports_the_state_of_the_task_that_it_names(monkeypatch):
    monkeypatch.setattr(waiting, "_WINDOW", 1)
    prepared = Prepared()
    jobs = await prepared.app.aenqueue_many([prepared.task.draft(each) for each in range(2)])
    prepared.done(jobs[1].id)  # It is outside the window, and is never polled.
    with pytest.raises(ResultTimeout, match=f"{jobs[0].id} did not finish in time; it is ready"):
        await prepared.app.agather(jobs, timeout=0)


@in_virtual_time
async def test_the_window_grows_while_tasks_are_unfinished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(waiting, "_WINDOW", 2)
    monkeypatch.setattr(waiting, "_SHORT_WAIT_SECONDS", 0.02)
    prepared = Prepared()
    jobs = await prepared.app.aenqueue_many([prepared.task.draft(each) for each in range(12)])
    with pytest.raises(ResultTimeout):
        await prepared.app.agather(jobs, timeout="2s")
    assert prepared.access.waiting_most == len(jobs)


@in_virtual_time
async def test_many_unfinished_tasks_do_not_flood_the_cluster_with_polls() -> None:
    prepared = Prepared()
    jobs = await prepared.app.aenqueue_many([prepared.task.draft(each) for each in range(400)])
    with pytest.raises(ResultTimeout):
        await prepared.app.agather(jobs, timeout="500ms")
    assert len(prepared.access.waits) <= len(jobs), "each waits at its node"
    await asyncio.sleep(0)


@asynchronous
async def test_a_cancelled_wait_can_be_resumed() -> None:
    prepared = Prepared()
    job = await prepared.task.aenqueue(1)
    client = await prepared.access.client()
    wait = waiting.OutcomeWaiter(job._access, [job.id.bytes], None)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await wait.next(client)
    prepared.done(job.id)
    ((task_id, _),) = await wait.next(client)
    assert task_id == job.id.bytes


def test_a_task_reports_to_its_worker_while_it_waits_for_others() -> None:
    prepared = Prepared()
    control = Control()
    jobs = [prepared.task.enqueue(number) for number in (1, 2)]
    with running_as(Context(uuid4(), "outer", "a", 1, 1, control, app=prepared.app)):
        prepared.done(jobs[0].id)
        jobs[0].result()
        assert control.waits == [[jobs[0].id], []]
        with pytest.raises(ResultTimeout):
            prepared.app.gather(jobs, "10ms")
    assert control.waits[2:] == [[jobs[1].id], []]
