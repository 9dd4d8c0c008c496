"""A job pauses until the next event-loop iteration."""

from weakref import ref

import pytest

from raftq.consensus.background.pausable import PausableJob, pause


def pausing(times: int, result: str = "done") -> str:
    for _ in range(times):
        pause()
    return result


def test_job_resumes_where_it_paused() -> None:
    worker: PausableJob[str] = PausableJob()
    turns = [worker.resume(lambda: pausing(2)) for _ in range(3)]
    assert (turns, worker.take(), worker.is_idle) == ([False, False, True], "done", True)


def test_next_job_starts_when_the_previous_one_has_finished() -> None:
    worker: PausableJob[str] = PausableJob()
    assert worker.resume(lambda: "first")
    assert worker.take() == "first"
    assert not worker.resume(lambda: pausing(1, "second"))
    assert worker.resume(lambda: "never started")
    assert worker.take() == "second"


def test_error_finishes_the_job_and_the_next_one_runs() -> None:
    def fail() -> str:
        pause()
        raise ValueError("no")

    worker: PausableJob[str] = PausableJob()
    assert not worker.resume(fail)
    with pytest.raises(ValueError, match="no"):
        worker.resume(fail)
    assert worker.is_idle
    assert worker.resume(lambda: "next") and worker.take() == "next"


def test_pause_outside_a_job_does_nothing() -> None:
    assert pausing(3) == "done"


class Held:
    """An object that a job references."""


def test_abandoned_job_keeps_no_references() -> None:
    worker: PausableJob[str] = PausableJob()
    found: list[ref[Held]] = []

    def hold() -> str:
        held = Held()
        found.append(ref(held))
        return pausing(1)

    assert not worker.resume(hold)
    assert found[0]() is not None
    worker.abandon()
    assert found[0]() is None
    assert worker.is_idle


def test_finished_job_keeps_no_references() -> None:
    worker: PausableJob[Held] = PausableJob()
    assert worker.resume(Held)
    gone = ref(worker.take())
    assert gone() is None
    owner = ref(worker)
    del worker
    assert owner() is None, "a node that ended would stay in memory"


def test_idle_job_does_not_keep_what_its_first_function_used() -> None:
    worker: PausableJob[str] = PausableJob()
    held = Held()
    gone = ref(held)
    assert worker.resume(held.__repr__) and worker.take()
    del held
    assert gone() is None, "a state machine that a snapshot replaced would stay in memory"
