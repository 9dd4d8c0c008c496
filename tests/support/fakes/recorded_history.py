"""A state machine and a recorder without a node, and the stores that receive their batches."""

import asyncio
from types import SimpleNamespace

from msgspec import msgpack, structs
from tests.support.real_nodes.history import payload
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play

from raftq.history import integrity, tasks
from raftq.history.messages import CloseGaps, GetOutcome, GetPage, HistoryStatus, encode
from raftq.history.process import read
from raftq.history.store import Store
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Enqueue
from raftq.protocol.history import SearchCall
from raftq.protocol.options import NewTask
from raftq.server.history.recorder import Recorder

KEPT_MS = 7 * limits.DAY_MS


class Recording(Play):
    """Makes one batch of each entry. It stands in for the recorder's replica and link."""

    base_index = starts_total = 0
    status = HistoryStatus()
    config = SimpleNamespace(disk_floor_bytes=lambda: None)

    def __init__(self):
        super().__init__()
        self.batches = []
        self.final_ids = set()
        """The tasks whose outcomes became final in the last entry."""

        async def recorder():
            return Recorder(self, self)

        self._recorder = asyncio.run(recorder())

    applied_index = property(lambda self: self.index)
    wall_ms = property(lambda self: self.wall_at_ms)

    def view(self):
        return SimpleNamespace(not_ready_reason=None)

    def send(self, batch):
        # The tests must not depend on this machine's free space, or on which batches are lost.
        policy = dict(self.machine.history_ms)
        self.batches.append(structs.replace(batch, reserve_bytes=0, history_ms=policy))
        return True

    def _note(self, applied):
        super()._note(applied)
        self.final_ids = {task.id for task, _, _ in applied.outcomes}
        self._recorder.on_applied(applied)
        self._recorder.flush()

    def finish(self, numbers, queue="a", name="mail", result=b"sent", options=None):
        """Enqueue, lease and ack tasks in three entries."""
        new = [NewTask(task_id(each), payload(name, each), options=options) for each in numbers]
        self.apply(Enqueue(queue, new))
        leases = self.lease(queue, count=len(new))
        self.apply(Ack([AckItem(each.token, result) for each in leases]))


class OpenStore(Store):
    def __init__(self, directory, kept_ms=KEPT_MS, bytes_max=1_024 * limits.MIB):
        super().__init__(directory, kept_ms, bytes_max)
        self.directory = directory

    def catch_up(self, recording):
        """Write the new batches, and remove what was erased or has passed its retention."""
        for batch in recording.batches:
            if batch.through > self.status.through:
                self.write(batch)
        self._scrubber._step_at = 0
        while self._scrubber.step():
            pass
        self._clean_at = 0
        while self.clean() and self._cleaning is not None:
            pass
        self.check()  # A sound file must never be mistaken for a damaged one.
        return self

    def check(self):
        for _ in integrity.check_file(self.db):
            pass

    def ask(self, request):
        return read(self.db, request, self.now_ms)

    def numbers(self, **where):
        """Return the numbers of the tasks that a search finds, oldest first."""
        found, before = [], 0
        while before is not None:
            page = self.ask(SearchCall(before=before, count_max=1_000, **where))
            found, before = found + page.tasks, page.next_before
        return [int.from_bytes(each.id) for each in reversed(found)]

    def outcome(self, number, now_ms=None):
        return tasks.outcome(self.db, GetOutcome(task_id(number), now_ms or self.now_ms))

    def fill(self, gap, source):
        """Copy a gap from another store, as a node does from its peer."""
        through, cursor = min(gap.through, source.status.through), (0, 0)
        while cursor is not None:
            page = source.ask(GetPage(gap.after, through, cursor, with_timelines=True))
            self.merge(msgpack.decode(encode(page), type=type(page)))
            cursor = page.next_cursor
        self.close_gaps(CloseGaps(gap.after, through, source.status))
