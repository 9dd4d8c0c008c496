"""A cancelled descendant reports the ancestor whose failure caused the cancellation."""

from uuid import UUID

from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play

from raftq.protocol.commands import Cancel, Enqueue, Fail, FailItem
from raftq.protocol.fields import OnParentFailure, TaskState
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Cause, TaskStatus


def behind(number: int, *parents: int, **options: object) -> NewTask:
    task_options = TaskOptions(depends_on=[task_id(each) for each in parents], **options)  # type: ignore[arg-type] - by name
    return NewTask(task_id(number), b"", options=task_options)


def status(play: Play, number: int) -> TaskStatus:
    found = play.machine.task(task_id(number))
    assert found is not None
    return found


def fail(play: Play, error: str) -> None:
    (lease,) = play.lease()
    play.apply(Fail([FailItem(lease.token, error, is_final=True)]))


def test_cancelled_descendant_reports_the_original_error() -> None:
    play = Play()
    steps = [behind(number, number - 1) for number in range(2, 1_500)]
    play.apply(Enqueue("a", [NewTask(task_id(1), b""), *steps]))
    fail(play, "ValueError: no paper\n\nTraceback …")
    cause = Cause(task_id(1), "a", TaskState.DEAD, "ValueError: no paper\n\nTraceback …")
    for number in (2, 1_499):
        assert status(play, number).state is TaskState.CANCELLED
        assert status(play, number).cause == cause
    why = play.machine.why(task_id(1_499))
    assert why is not None
    began = str(UUID(bytes=task_id(1)))
    assert why.reasons[0].text == (
        "it is cancelled until its dead ancestor is retried, "
        f"because task {began} of queue a is dead: ValueError: no paper"
    )
    assert why.reasons[0].facts["cause"] == began


def test_cause_is_the_parent_that_failed_first() -> None:
    play = Play()
    run = OnParentFailure.RUN
    tasks = [NewTask(task_id(each), b"") for each in (1, 2, 3)]
    play.apply(Enqueue("a", [*tasks, behind(4, 3, 2, 1), behind(5, 1, on_parent_failure=run)]))
    (lease,) = play.lease()
    play.ack(lease)
    fail(play, "first")
    play.apply(wall_ms=5)
    fail(play, "second")
    cause = status(play, 4).cause
    assert cause is not None and (cause.id, cause.error) == (task_id(2), "first")


def test_directly_cancelled_task_has_no_cause() -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(1), b""), behind(2, 1), behind(3, 2)]))
    play.apply(Cancel([task_id(2)]))
    play.apply(wall_ms=5)
    fail(play, "later")
    assert status(play, 2).cause is None
    assert status(play, 3).cause == Cause(task_id(2), "a", TaskState.CANCELLED)
    assert status(play, 1).cause is None


def test_why_reports_the_running_tasks_of_the_queue_for_the_next_task() -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(1), b""), NewTask(task_id(2), b"")]))
    play.lease()
    why = play.machine.why(task_id(2))
    assert why is not None and "1 tasks of its queue are running" in why.reasons[0].text
    assert why.reasons[0].facts == {"leased": 1}
