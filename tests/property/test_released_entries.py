"""Entries of a released version keep their effect forever, so that old and new nodes agree.

The recordings are random histories of every command, and scripted ones of rare rules; see
`tests/support/compatibility/recorded_entries.py`.
"""

import re
from pathlib import Path
from typing import Final, get_args

import msgpack
import pytest
from tests.support.compatibility.recorded_entries import (
    FIXTURES,
    History,
    make_bounds_small,
    outcome_of,
    path_of,
    read,
)
from tests.support.state_machine.command_strategies import (
    OF_FAILURES,
    OF_FOLLOW_UPS,
    OF_GROUPS,
    OF_HISTORY,
    OF_LIFECYCLE,
    OF_OPEN_WAITS,
    OF_STEPS,
    OF_TASK_LIMITS,
    OF_TOPICS,
)
from tests.support.state_machine.samples import sample_of

from raftq import core
from raftq.core.commands import lease, older_schedules, released_clients, settle
from raftq.core.limiting.reservations import Reservations
from raftq.core.machine import Machine
from raftq.core.state.table import Table
from raftq.protocol.commands import (
    ChosenLease,
    ChosenSweep,
    Command,
    DeleteQueue,
    EvictOutcomes,
    EvictRecorded,
    FoundCluster,
    FreeSlots,
    RecallTasks,
    RequeueItem,
    SetTimeBack,
    StepTime,
    WorkerLease,
)
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import TaskState
from raftq.protocol.history import MarkSecrets
from raftq.protocol.replies import SettledTask
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.protocol.wire.entries import Entry, decode_entry

SINCE: Final = {
    DeleteQueue: 4,
    SetTimeBack: 4,
    StepTime: 6,
    WorkerLease: 6,
    **dict.fromkeys(OF_TOPICS, 5),
    **dict.fromkeys(OF_HISTORY, 6),
    **dict.fromkeys(OF_STEPS, 6),
    **dict.fromkeys(OF_GROUPS, 6),
    **dict.fromkeys(OF_FAILURES, 8),
    **dict.fromkeys(OF_LIFECYCLE, 10),
    Emit: 10,
    ChosenSweep: 10,
    RecallTasks: 9,
    **dict.fromkeys(OF_OPEN_WAITS, 11),
    ChosenLease: 11,
    EvictOutcomes: 11,
    EvictRecorded: 12,
    FreeSlots: 12,
    MarkSecrets: 12,
    **dict.fromkeys(OF_FOLLOW_UPS, 12),
    **dict.fromkeys(OF_TASK_LIMITS, 12),
}
"""The entry version that introduced each command."""
RECORDINGS: Final = sorted(FIXTURES.glob("entries_*.bin"))


def first_difference(history: History) -> Entry | str | None:
    """Apply a history; return the first entry that does something else, or None."""
    machine = Machine()
    for index, step in enumerate(history.steps, 1):
        if outcome_of(machine, machine.apply(step.entry, index)) != step.outcome:
            return decode_entry(step.entry)
    return None if machine.content_hash() == history.content_hash else "the state is another one"


@pytest.mark.parametrize(
    "recording",
    sample_of(RECORDINGS, RECORDINGS[::3], pytest.mark.slow),
    ids=lambda path: path.stem,
)
def test_released_entries_keep_their_recorded_effect(
    recording: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_bounds_small(monkeypatch)
    for history in read(recording):
        assert first_difference(history) is None


@pytest.mark.slow
def test_recordings_cover_every_command() -> None:
    for recording in RECORDINGS:
        entries = [decode_entry(each.entry) for one in read(recording) for each in one.steps]
        kinds = {type(command) for entry in entries for command in entry.commands}
        version = max(entry.version for entry in entries)
        later = {kind for kind, since in SINCE.items() if since > version}
        assert set(get_args(Command)) - kinds <= {FoundCluster, *later}


def newest_rules() -> list[str]:
    """Return the features of the newest entry version that the state machine checks."""
    source = "".join(path.read_text() for path in Path(core.__file__).parent.rglob("*.py"))
    # Spilling has no replicated effect, and the rules of limits have their own test.
    names = set(re.findall(r"Since\.([A-Z_]+)", source)) - {"SPILLING", "TENANT_LIMITS"}
    return sorted(name for name in names if getattr(Since, name) == ENTRY_VERSION)


@pytest.mark.parametrize("rule", newest_rules())
def test_newest_recording_uses_every_new_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    make_bounds_small(monkeypatch)
    monkeypatch.setattr(Since, rule, ENTRY_VERSION + 1)
    assert any(map(first_difference, read(path_of(ENTRY_VERSION)))), (
        "add a scenario to tests/support/compatibility/recorded_entries_of_rules.py"
    )


@pytest.mark.parametrize(
    ("owner", "name", "without_rule"),
    [
        (released_clients, "with_opt_outs", lambda table, entry: entry),
        (older_schedules, "exempt_keyless", lambda *_: None),
        (older_schedules, "before_change", lambda *_: None),
        (older_schedules, "bind", lambda *_: None),
        (lease, "may_be_chosen", lambda table, task: task.state is TaskState.READY),
        (Reservations, "claim_against", lambda *_: None),
    ],
)
def test_recording_of_version_12_uses_the_rules_of_limits(owner, name, without_rule, monkeypatch):
    make_bounds_small(monkeypatch)
    monkeypatch.setattr(owner, name, without_rule)
    assert any(map(first_difference, read(path_of(12))))


def test_changed_behaviour_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    make_bounds_small(monkeypatch)
    requeue = settle.requeue

    def at_once(table: Table, item: RequeueItem) -> SettledTask:
        return requeue(table, RequeueItem(item.token))

    monkeypatch.setattr(settle, "requeue", at_once)
    assert any(first_difference(history) for history in read(RECORDINGS[0]))


def test_schedule_hash_does_not_depend_on_unused_options() -> None:
    schedule = {"queue": "q", "payload": b"", "every_ms": 1_000, "options": {"order_key": "k"}}
    machine = Machine()
    machine.apply(msgpack.packb([2, 0, 0, [[16, "s", schedule, 5]]]), 1)
    assert machine.state_hash == "56a5ed3f6108b396"
