"""Loading copies packed rows in runs, and validates them as if it loaded each one."""

import cProfile
import pstats
from random import Random

import pytest
from msgspec.structs import replace
from tests.support.state_machine.comparison import lay_out, restore_layout
from tests.support.state_machine.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.core.snapshots.chunks import LineChunk, PackedChunk, decode
from raftq.core.tasks.packed_rows import ROW_BYTES
from raftq.core.tasks.task_store import TaskStore
from raftq.protocol.commands import Enqueue
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.options import NewTask
from raftq.protocol.wire.codec import encode_stable

CALL = b"\x95\x01\xa4send\x90\x80\x80"


def backlog(batches: int) -> Driver:
    """Return a driver with runs of several queues, names, priorities and delays, and with gaps."""
    driver, random = Driver(), Random(0)
    driver.checks_invariants = False
    for _ in range(batches):
        first, priority = driver.machine.last_sequence + 1, random.randrange(3)
        tasks = [
            NewTask(task_id(number), random.choice([CALL, b"x", b""]), priority, delay_ms)
            for number in range(first, first + random.choice([1, 2, batches]))
            for delay_ms in [random.choice([0, 0, 0, number])]
        ]
        driver.one(Enqueue(random.choice("qx"), tasks))
    driver.lease(2)
    return driver


def loaded_hashes(chunks: list[bytes]) -> tuple[object, ...] | None:
    try:
        machine = Machine.load(chunks)
    except CorruptRecord:
        return None
    return machine.content_hash(), machine.snapshot_bytes, machine.next_wall_due_at_ms()


@pytest.mark.parametrize("layout", [0, 1])
def test_copied_rows_give_the_original_state(layout: int, monkeypatch: pytest.MonkeyPatch) -> None:
    restore_layout(monkeypatch)
    lay_out(layout)
    original = backlog(70).machine
    assert original.live_tasks > 1_024
    loaded = Machine.load(original.dump())
    loaded.check_invariants()
    assert list(loaded.dump()) == list(original.dump())
    assert loaded.queue_list() == original.queue_list()
    assert loaded.next_wall_due_at_ms() == original.next_wall_due_at_ms()


def test_damaged_rows_have_the_same_effect_as_when_loaded_one_by_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    chunks = list(backlog(4).machine.dump())
    ((position, packed),) = [
        (at, each) for at, each in enumerate(map(decode, chunks)) if isinstance(each, PackedChunk)
    ]
    rows, sequences = packed.rows, packed.sequences
    damaged = [
        replace(packed, rows=rows[:at] + bytes([rows[at] ^ bits]) + rows[at + 1 :])
        for at in range(ROW_BYTES, 2 * ROW_BYTES)
        for bits in (0x01, 0x03, 0xFF)
    ]
    damaged += [
        replace(packed, rows=rows[:-ROW_BYTES] + rows[:16] + rows[16 - ROW_BYTES :]),
        replace(packed, sequences=[*sequences[:-1], sequences[-2]]),
        replace(packed, sequences=[*sequences[:-1], 10**6]),
        replace(packed, sequences=sequences[::-1]),
    ]
    dumps = [[*chunks[:position], encode_stable(x), *chunks[position + 1 :]] for x in damaged]
    copied = [loaded_hashes(each) for each in dumps]
    monkeypatch.setattr(TaskStore, "restore_rows", lambda *_: None)
    assert copied == [loaded_hashes(each) for each in dumps]
    assert None in copied and any(copied)


@pytest.mark.parametrize("intruder", [3, 4, 5], ids=["scheduled", "of another queue", "missing"])
def test_line_with_a_task_that_is_not_ready_in_its_queue_is_rejected(intruder: int) -> None:
    driver = Driver()
    driver.enqueue(1, 2)
    driver.enqueue(3, delay_ms=1_000)
    driver.enqueue(4, queue="x")
    chunks = list(driver.machine.dump())
    for at, chunk in enumerate(map(decode, chunks)):
        if isinstance(chunk, LineChunk) and chunk.queue == "q":
            part = replace(chunk.part, sequences=[2, intruder])
            chunks[at] = encode_stable(replace(chunk, part=part))
    with pytest.raises(CorruptRecord, match="not one of its ready tasks"):
        Machine.load(chunks)


def test_loading_a_ready_task_takes_few_calls() -> None:
    driver = Driver()
    driver.checks_invariants = False
    driver.enqueue(*range(1, 5_001))
    chunks = [chunk for key, chunk in driver.machine.dump_keyed() if not key]
    with cProfile.Profile() as profile:
        Machine.load(chunks)
    assert pstats.Stats(profile).total_calls < 6 * 5_000
