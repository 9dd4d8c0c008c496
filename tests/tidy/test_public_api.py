"""Today's code offers every public name and signature of every release."""

import re
import subprocess
import sys

import pytest
from tests.generators.public_api import FIXTURES, PUBLIC_MODULES, ROOT
from tests.support.compatibility.released import RELEASES
from tests.tidy.api_changes import breaking_changes

import raftq

COMPATIBLE = {
    f"raftq.{parameter}: Parameter default was changed"
    for parameter in (
        # Each is now an alias that defaults to None. The new spelling has the released default.
        "client.AsyncClient.tasks_page(count_max)",
        "client.Client.tasks_page(count_max)",
        "worker.App.schedule(catch_up)",
        "worker.App.schedule(tz)",
    )
}


@pytest.mark.parametrize("release", sorted({*RELEASES, *(x.stem for x in FIXTURES.glob("*.txt"))}))
def test_the_api_of_a_release_still_works(release):
    # A new process has none of the patches that conftest.py applies to public classes.
    command = [sys.executable, "-m", "tests.tidy.api_changes", release]
    changes = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert [change for change in changes if change not in COMPATIBLE] == []


@pytest.mark.parametrize(
    ("fixture", "reported"),
    [
        ("raftq.gone", "raftq.gone"),
        ("raftq.Job = raftq.Jobs", "raftq.Job"),
        ("raftq.Job\n    id gone", "raftq.Job.gone"),
        ("raftq.Job\n    result(timeout=None, gone=1)", "raftq.Job.result(gone)"),
        ("raftq.Job\n    result(timeout=5)", "raftq.Job.result(timeout)"),
        ("raftq.Job\n    signal()", "raftq.Job.signal(name)"),
        ("raftq.Job\n    status() async", "raftq.Job.status"),
        ("raftq.Task\n    options(*, delay=..., gone=...)", "raftq.Task.options(gone)"),
        ("raftq.TaskFailed\n    <RaftqError> <OSError>", "raftq.TaskFailed.<OSError>"),
    ],
)
def test_an_incompatible_change_is_reported(fixture, reported):
    assert [change.partition(":")[0] for change in breaking_changes(fixture)] == [reported]


def test_the_manual_lists_the_public_modules():
    page = (ROOT / "docs/reference/public-api.md").read_text()
    assert tuple(re.findall(r"^\| `(raftq[\w.]*)` \|", page, re.M)) == PUBLIC_MODULES


def test_released_internals_work_at_run_time():
    """tests/unit/app/test_typing.py shows that type checkers reject the same names."""
    app = raftq.App()

    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    with app.testing():
        assert app.meant == app.resolve_task
        assert app.read(add.draft(1, 2).new_task.payload).args == [1, 2]
        assert add.enqueue(1, 2).access is app.access
    add.arguments.check()
    assert (add.policy.queue, add.options(queue="mail").policy.queue) == ("default", "mail")
    assert add.checker is None
    add.checker = add
    assert add._checker is add
    context = raftq.Context(None, "add", "default", 1, 1, control="given", run="too")
    assert (context.control, context._control, context.run) == ("given", "given", "too")
