"""The timeline of a task that the death of its parent has cancelled."""

from raftq import App
from raftq.presentation.timeline_periods import build


def test_a_task_that_never_ran_was_blocked_until_its_parent_died():
    app = App()

    @app.task(max_attempts=1)
    def download() -> str:
        raise OSError("no route")

    @app.task
    def count(text: str) -> int:
        return len(text)

    with app.testing() as testing:
        job = (download.s() | count.s()).enqueue()
        testing.advance("1m")
        testing.run_one()
        timeline = build(job.status(), [], None, 0)
    assert [phase.kind for phase in timeline.phases] == ["blocked"]
    assert not timeline.notice
