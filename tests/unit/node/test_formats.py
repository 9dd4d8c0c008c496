"""The files of every released format, as `format_fixtures` wrote them, are readable."""

import asyncio
import json
import shutil
from base64 import b64decode
from contextlib import closing
from pathlib import Path
from typing import Final, cast, get_args

import msgspec
import pytest
from google_crc32c import value as crc32c
from tests.support.compatibility import recorded_entries
from tests.support.compatibility.format_fixtures.writing import NODE, Fixture, payload, task_id
from tests.support.compatibility.recorded_time import set_clock
from tests.support.real_nodes.replicas import Group
from tests.support.state_machine.machines import Driver, entry

from raftq.consensus.state_machine.offline import replay_directory
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.core.snapshots import chunks
from raftq.core.snapshots.limit_rows import LimiterRow
from raftq.core.tasks.task import is_parked
from raftq.node import recover, restore, verify
from raftq.node.verify import load_backup
from raftq.protocol.commands import Ack, AckItem, Command, Extend, ExtendItem, Lease
from raftq.protocol.fields import TaskState
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import Leased, Settled
from raftq.protocol.topics import family_of
from raftq.protocol.versions import BACKUP_FORMATS_READABLE, SNAPSHOT_FORMATS_READABLE
from raftq.protocol.wire.entries import decode_entry
from raftq.storage.backups import encode_backup
from raftq.storage.files import RealFiles
from raftq.storage.inspect import inspect_path
from raftq.storage.record import read_record
from raftq.storage.snapshots import read_snapshot

FIXTURES: Final = Path(__file__).parents[2] / "fixtures"
FORMATS: Final = [each for each in range(1, 100) if (FIXTURES / f"format_{each}").is_dir()]
FILES: Final = RealFiles()
HOUR_MS: Final = 3_600_000
ABSENT_CHUNKS: Final = {
    # Only earlier formats have these.
    chunks.HeadChunk,
    chunks.OutcomesChunk,
    chunks.TimedOutcomesChunk,
    chunks.DurableRowsChunk,
    chunks.LimitKeysChunk,
    chunks.TasksChunk,  # Tasks with names are stored in a `LabelledTasksChunk` instead.
    chunks.EvictedIdsChunk,  # It would take until a tombstone expires. Format 3 has one.
    chunks.PendingNotificationsChunk,  # These last only a few entries on a running node.
    chunks.PayloadRows,  # These are keyed chunks, which `check` reads.
}


class Old:
    """A writable copy of the fixture of one format."""

    def __init__(self, number: int, parent: Path) -> None:
        directory = FIXTURES / f"format_{number}"
        self.number = number
        self.directory = Path(shutil.copytree(directory / NODE, parent / NODE))
        self.backup = directory / "state.backup"
        self.recorded = msgspec.json.decode(
            (directory / "expected.json").read_bytes(), type=Fixture
        )


@pytest.fixture(params=FORMATS)
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Old:
    return Old(cast("int", request.param), tmp_path)


def format_of(path: Path) -> int:
    """Return the format version in the header of a snapshot or a backup."""
    header = read_record(path.read_bytes(), 0, 0)
    assert header is not None
    return header.term


def check(machine: Machine, recorded: Fixture) -> None:
    """Assert that the state machine has the state that the fixture recorded."""
    machine.check_invariants()
    assert machine.state_hash == recorded.state_hash
    assert {name: machine.queue(name).counts for name in machine.queues()} == recorded.queues
    for before in recorded.tasks:
        status = machine.task(b64decode(cast("str", before["id"])))
        assert status is not None, before
        found = msgspec.to_builtins(msgspec.structs.asdict(status))
        assert {name: found[name] for name in before} == before
        number = int.from_bytes(status.id, "big")
        if status.state in (TaskState.SCHEDULED, TaskState.BLOCKED, TaskState.READY):
            wanted = payload(number)
            assert machine.payloads.payload(status.sequence, status.id, crc32c(wanted)) == wanted


def test_every_format_that_is_readable_has_a_fixture() -> None:
    assert SNAPSHOT_FORMATS_READABLE == BACKUP_FORMATS_READABLE
    assert list(SNAPSHOT_FORMATS_READABLE) == FORMATS, (
        "python -m tests.support.compatibility.format_fixtures"
    )


def test_a_stopped_node_s_directory_is_read(old: Old) -> None:
    state = replay_directory(FILES, old.directory)
    assert (state.index, state.snapshot_index) == (old.recorded.index, old.recorded.snapshot_index)
    assert 0 < state.snapshot_index < state.index
    check(state.machine, old.recorded)


def test_a_backup_is_read(old: Old) -> None:
    meta, machine = load_backup(FILES, old.backup)
    assert (meta.index, meta.state_hash) == (old.recorded.index, old.recorded.state_hash)
    check(machine, old.recorded)


def test_a_backup_is_verified_and_restored(
    old: Old, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert verify.main([str(old.backup), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["state_hash"] == old.recorded.state_hash
    node = f"{NODE}={tmp_path / 'restored'}"
    arguments = [str(old.backup), "--cluster", f"{NODE}=127.0.0.1:7621", "--node", node]
    assert restore.main(arguments) == 0, capsys.readouterr().err
    assert format_of(tmp_path / "restored" / "snapshots" / "current.snapshot") == old.number
    machine = replay_directory(FILES, tmp_path / "restored").machine
    assert machine.state_hash == old.recorded.state_hash
    assert {name: machine.queue(name).enqueued for name in machine.queues()} == {
        name: sum(counts.values()) for name, counts in old.recorded.queues.items()
    }
    machine.check_invariants()


def test_what_is_recovered_has_the_format_of_its_entries(old: Old, tmp_path: Path) -> None:
    recovered = tmp_path / "recovered.backup"
    assert recover.main([str(old.directory), str(recovered), "--yes-lose-data"]) == 0
    assert format_of(recovered) == old.number


def test_inspect_reads_the_files(old: Old) -> None:
    reports = inspect_path(old.directory)
    assert not [report for report in reports if report.error]
    kinds = {"snapshot", "segment", "vote", "identity"} | ({"extent"} if old.number > 3 else set())
    assert {report.kind for report in reports} == kinds


def test_node_continues_with_the_old_leases_and_payloads(
    old: Old, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_clock(monkeypatch, load_backup(FILES, old.backup)[1].wall_now_ms)
    leased = [each for each in old.recorded.tasks if each["state"] == TaskState.LEASED]
    items = [ExtendItem(cast("int", each["token"]), HOUR_MS) for each in leased]
    ready = [name for name, counts in old.recorded.queues.items() if counts[TaskState.READY]]

    async def body() -> None:
        group = Group(tmp_path, 1)
        try:
            await group.start()
            extended = await group.propose(Extend(items))
            assert isinstance(extended, Settled)
            assert {each.state for each in extended.items} == {TaskState.LEASED}
            granted = await group.propose(Lease(ready[:32], 100, HOUR_MS, "w", "r"))
            assert isinstance(granted, Leased) and granted.leases
            published = {family_of(task_id(number)): number for number in (80, 81, 83, 84)}
            for lease in granted.leases:
                number = published.get(lease.task_id[:8]) or int.from_bytes(lease.task_id, "big")
                assert lease.payload == payload(number)
        finally:
            await group.stop()

    asyncio.run(body())


@pytest.mark.parametrize("source", ["directory", "backup"])
def test_parked_tasks_run_within_their_limits_after_an_upgrade(old: Old, source: str) -> None:
    if source == "backup":
        machine = load_backup(FILES, old.backup)[1]
    else:
        machine = replay_directory(FILES, old.directory).machine
    tasks = list(machine.search(TaskFilter()))
    parked = {task.id for task in tasks if is_parked(task)}
    queues = sorted({task.queue for task in tasks if task.id in parked})
    tokens = [task.token for task in tasks if task.state is TaskState.LEASED]
    assert task_id(24) in parked
    driver = Driver(machine)
    for hour in range(len(parked)):
        driver.one(Ack([AckItem(token) for token in tokens or [1]]))
        driver.pass_wall_ms(HOUR_MS)
        granted = driver.apply(Lease(queues, 100, HOUR_MS, "w", str(hour))).replies[0].leases
        printing = [each for each in granted if each.task_id in map(task_id, (24, 25, 115))]
        assert len(printing) <= 1
        parked -= {each.task_id for each in granted}
        tokens = [each.token for each in granted]
    assert not parked


def test_the_newest_fixture_has_a_task_in_every_state_and_place() -> None:
    machine = load_backup(FILES, FIXTURES / f"format_{max(FORMATS)}/state.backup")[1]
    counts = [machine.queue(name).counts for name in machine.queues()]
    assert all(any(each[state] for each in counts) for state in TaskState)
    reasons = {
        reason.rule
        for status in machine.tasks_page(TaskFilter(), 0, 200).tasks
        if (why := machine.why(status.id)) is not None
        for reason in why.reasons
    }
    assert {"not_before", "parents", "order_key", "limit_key", "paused", "leased"} <= reasons
    assert {"fair_key_limit", "override"} <= reasons
    assert machine.was_forgotten(task_id(51))
    assert machine.settings().quota.tasks_max and len(machine.settings().limits) == 5
    assert len(machine.schedules.statuses()) == 4


def test_the_newest_fixture_has_every_kind_of_chunk_and_row() -> None:
    snapshot = read_snapshot(FILES, FIXTURES / f"format_{max(FORMATS)}" / NODE / "snapshots")
    with closing(snapshot.keyed):
        stored = [*map(chunks.decode, snapshot.chunks)]
    rows = [row for chunk in stored if isinstance(chunk, chunks.LimiterChunk) for row in chunk.rows]
    missing = {*get_args(chunks.Chunk), *get_args(LimiterRow)} - {*map(type, [*stored, *rows])}
    assert missing == ABSENT_CHUNKS, "extend tests/support/compatibility/format_fixtures/story.py"


def test_the_newest_fixture_replays_every_new_command_and_entry_field(tmp_path, monkeypatch):
    entries, apply = [], Machine.apply

    def apply_and_note(machine, raw, index):
        entries.append(decode_entry(raw))
        return apply(machine, raw, index)

    monkeypatch.setattr(Machine, "apply", apply_and_note)
    replay_directory(FILES, Old(max(FORMATS), tmp_path).directory)
    replayed = {type(command) for entry in entries for command in entry.commands}
    # Whatever the previous version's recording lacks is new.
    earlier = {
        type(command)
        for history in recorded_entries.read(recorded_entries.path_of(entries[-1].version - 1))
        for step in history.steps
        for command in decode_entry(step.entry).commands
    }
    assert set(get_args(Command)) - earlier - replayed == set()
    assert any(entry.released_places for entry in entries)


def test_a_backup_is_written_again_bit_for_bit(old: Old) -> None:
    """A node of the previous version may receive it. Any change to the bytes needs a new format,
    which entries of older versions must not trigger."""
    meta, machine = load_backup(FILES, old.backup)
    assert machine.format_version == old.number
    written = encode_backup(meta, dump_chunks(machine), machine.format_version)
    assert b"".join(written) == old.backup.read_bytes()


def test_check_detects_a_changed_state(tmp_path: Path) -> None:
    old = Old(max(FORMATS), tmp_path)
    state = replay_directory(FILES, old.directory)
    changed: list[Command] = [Lease(["fair"], 1, HOUR_MS, "w", "r")]
    assert state.machine.apply(entry(*changed), state.index + 1).rejected is None
    with pytest.raises(AssertionError):
        check(state.machine, old.recorded)
