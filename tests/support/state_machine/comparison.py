"""Applies the same entries to two state machines and the reference model."""

from collections.abc import Sequence
from typing import Final

import pytest
from msgspec.structs import replace
from tests.support.state_machine.command_strategies import Scene
from tests.support.state_machine.machines import START_AT_MS, effects_of, entry
from tests.support.state_machine.slow_model import SlowModel

from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.core.tasks import id_table, packed_outcomes, packed_rows
from raftq.protocol.commands import Command
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import CommandReply, QueueStatus, Rejected, Settled
from raftq.protocol.wire.entries import EntryIdempotencyKey

TIGHT: Final = {
    "ERRORS_KEPT_PER_TASK": 2,
    "QUEUES_MAX": 4,
    "QUEUES_RESERVED": 1,
    "RESULTS_KEPT_MAX": 3,
    "RESULT_BYTES_KEPT_MAX": 12,
    "RETRY_MEMORY_MS": 1_000,
    "TOMBSTONE_MS": 4_000,
    "TOMBSTONE_MS_MIN": 1_000,
    "TOMBSTONES_KEPT_MAX": 3,
    "LEASE_REPLY_BYTES_MAX": 9,
    "LEASE_REQUESTS_KEPT_PER_WORKER": 3,
    "LEASE_REQUESTS_KEPT_MAX": 4,
    "LEASE_TOKENS_KEPT_MAX": 7,
    "WORKER_FORGOTTEN_AFTER_MS": 4_000,
    "TASKS_LOOKED_AT_MAX": 5,
    "FOLLOW_UPS_MAX": 2,
    "CHILDREN_MAX": 3,
    "LIMITS_MAX": 1,
    "LIMITED_TASKS_MAX": 3,
    "OVERRIDES_MAX": 3,
    "PARKED_PER_TURN": 2,
    "BINDINGS_MAX": 5,
    "VALUES_KEPT_MAX": 2,
    "SCHEDULES_MAX": 1,
    "ANSWERS_KEPT_MAX": 6,
    "ANSWER_MEMORY_MS": 5_000,
    "STEPS_MAX": 3,
    "STEP_BYTES_MAX": 22,
    "STEP_FAILURES_MAX": 3,
    "STEP_NOTES_BYTES_MAX": 16,
    "FEED_NAMES_MAX": 2,
    "FEED_LATEST_BYTES_MAX": 5,
    "FEED_NOTES_MAX": 1,
    "SIGNALS_UNREAD_MAX": 2,
    "STEP_CHILDREN_MAX": 3,
    "CHILD_RESULT_BYTES_MAX": 5,
    "PINNED_RESULT_BYTES_MAX": 1_100,
}
"""Limits that a short run reaches."""


def comparable(reply: CommandReply) -> CommandReply:
    """Return a reply without its human-readable message."""
    if isinstance(reply, Rejected):
        return Rejected(reply.code, "", reply.retry_after_ms)
    if isinstance(reply, Settled):
        return replace(reply, items=[replace(each, error_message="") for each in reply.items])
    return reply


def lay_out(which: int) -> None:
    """Choose the production memory layout for the next state machine, or a tiny one.

    With the tiny layout, chunks of rows are constantly created and freed, rows become objects,
    outcomes are packed at once, and the id table is resized. None of that may be observable.
    """
    # These are Final in production. The test restores them.
    setattr(packed_rows, "ROWS_PER_CHUNK", (1_024, 4)[which])  # noqa: B010
    setattr(packed_rows, "SPARSE_ROWS", (64, 2)[which])  # noqa: B010
    setattr(id_table, "RECORDS_PER_BUCKET", (64, 1)[which])  # noqa: B010
    setattr(packed_outcomes, "OUTCOMES_PER_BLOCK", (256, 1)[which])  # noqa: B010
    setattr(packed_outcomes, "NEWEST_AS_OBJECTS", (256, 0)[which])  # noqa: B010


def restore_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Undo the changes of `lay_out` after a test."""
    for name in ("ROWS_PER_CHUNK", "SPARSE_ROWS"):
        monkeypatch.setattr(packed_rows, name, getattr(packed_rows, name))
    for name in ("OUTCOMES_PER_BLOCK", "NEWEST_AS_OBJECTS"):
        monkeypatch.setattr(packed_outcomes, name, getattr(packed_outcomes, name))
    monkeypatch.setattr(id_table, "RECORDS_PER_BUCKET", id_table.RECORDS_PER_BUCKET)


class Pair:
    """Two replicas with different memory layouts, and the model."""

    def __init__(self) -> None:
        self.model = SlowModel()
        self.replicas: list[Machine] = []
        for which in (0, 1):
            lay_out(which)
            self.replicas.append(Machine())
        self.wall_at_ms = START_AT_MS
        self.index = 0
        self.agrees = True
        """Whether the last entry had the expected effect on all three."""

    def apply(
        self,
        commands: list[Command],
        lease_ms: int,
        wall_ms: int,
        marks: Sequence[EntryIdempotencyKey] = (),
    ) -> None:
        """Apply an entry to all, and compare what it did."""
        self.wall_at_ms += wall_ms
        self.index += 1
        self.agrees = False
        before, hash_before = self.model.fingerprint(), self.replicas[0].state_hash
        raw = entry(*commands, lease_ms=lease_ms, wall_at_ms=self.wall_at_ms, marks=marks)
        applied, other = (replica.apply(raw, self.index) for replica in self.replicas)
        assert effects_of(applied) == effects_of(other), f"replicas: {applied}, {other}"
        expected = self.model.apply(lease_ms, self.wall_at_ms, commands, self.index, marks)
        assert applied.rejected is None and applied.errors == 0, applied
        for replica in self.replicas:
            replies = [replica.answer(reply) for reply in applied.replies]
            actual = [comparable(reply) for reply in replies]
            assert actual == expected, f"replies: the machine {actual}, the model {expected}"
        events = _events(applied)
        world = self.model.world
        assert events == world.events, f"events: the machine {events}, the model {world.events}"
        assert applied.finished == world.finished
        assert set(world.ready) <= set(applied.ready)
        has_changed = self.replicas[0].state_hash != hash_before
        assert has_changed == (self.model.fingerprint() != before)
        self.agrees = True

    def scene(self) -> Scene:
        world = self.model.world
        return Scene(
            [each.new.id for each in world.tasks],
            [each.token for each in world.tasks if each.lease is not None],
            world.tokens,
            {each.name: (each.revision, each.next_at_ms) for each in world.schedules},
        )

    def queue_seen(self, name: str) -> QueueStatus:
        """Return a queue's status without the age of its first task."""
        return replace(self.replicas[0].queue(name), oldest_ready_at_ms=None)


def _events(applied: Applied) -> list[tuple[TaskState, str, bytes]]:
    return [(event.state, event.queue, each) for event in applied.events for each in event.ids]
