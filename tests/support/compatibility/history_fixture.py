"""Records the current format of the history when it is run with `python -m`.

The file of a format that was released must never be replaced.
"""

import gzip
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.fakes.recorded_history import OpenStore, Recording
from tests.support.real_nodes.feeds import batch
from tests.support.real_nodes.history import payload, traced
from tests.support.state_machine.machines import task_id

from raftq.history import database
from raftq.history.messages import AddNote
from raftq.protocol.commands import Ack, AckItem, Enqueue, Fail, FailItem, FireSchedule, SetSchedule
from raftq.protocol.feeds import Emit
from raftq.protocol.history import AttemptReport, Erase, ReportAttempts
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.protocol.values import SetResult


def path_of(version):
    return Path(__file__).parents[2] / "fixtures" / f"history_{version}.sqlite.gz"


def story(with_feed=True):
    """Return a recording with rows for every table. The stored history lacks its first entry."""
    recording = Recording()
    at_ms = recording.wall_at_ms
    recording.apply(SetSchedule("nightly", Schedule("a", b"p", every_ms=1_000), at_ms))
    recording.apply(FireSchedule("nightly", 1, at_ms, 0, NewTask(task_id(1), payload("report"))))
    (lease,) = recording.lease()
    report = ReportAttempts([AttemptReport(task_id(1), lease.token, "a", "connecting")])
    recording.apply(Fail([FailItem(lease.token, traced("OSError", "no route"))]), report)
    token = recording.lease()[0].token
    emits = [Emit([batch(token, 0, b"a", b"b")])] if with_feed else []
    recording.apply(*emits, Ack([AckItem(token, b"ready")]), wall_ms=100)
    recording.finish([2], options=TaskOptions(depends_on=[task_id(1)]))
    recording.finish([3, 4])
    recording.apply(Erase(task_id(4)), SetResult("key", 0, b"value"))
    return recording


def story_with_a_block(with_feed=True, with_options=True):
    """Return the recording of formats 2 and later. Its last tasks have each type of column."""
    recording = story(with_feed)
    calls = [payload("pack", x, f"text {x}", data=bytes([x, 255])) for x in range(100, 110)]
    new = [*map(NewTask, map(task_id, range(100, 110)), calls, strict=False)]
    if with_options:
        new[1] = NewTask(task_id(101), calls[1], 2, options=TaskOptions(unique_key="parcel"))
    recording.apply(Enqueue("a", new))
    recording.apply(Ack([AckItem(each.token, b"packed") for each in recording.lease(count=10)]))
    return recording


if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        store = OpenStore(Path(directory))
        for recorded in story_with_a_block().batches[1:]:
            store.write(recorded)
        store.add_note(AddNote("topic", b"note", 1))
        store.db.close()
        content = Path(directory, database.FILE_NAME).read_bytes()
    path_of(database.FORMAT_VERSION).write_bytes(gzip.compress(content, mtime=0))
