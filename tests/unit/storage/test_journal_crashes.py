"""The journal after power cuts at every byte, and the proof that a missing sync is noticed."""

import pytest
from tests.support.state_machine.samples import sample_of
from tests.unit.storage.crash_search import (
    Check,
    call_sites,
    search,
    search_after_failed_syncs,
    until_power_cut,
)
from tests.unit.storage.journal_model import DIRECTORY, ModelledJournal, everything, in_short

from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.segment import segment_sequence


def _check(model: ModelledJournal, after: MemoryFiles) -> None:
    restarted = model.after_crash(after)
    restarted.check_extent()
    restarted.start()
    restarted.append()
    restarted.sync()


def _run_everything(disk: MemoryFiles, padding_bytes: int = 0) -> Check:
    model = ModelledJournal(disk, padding_bytes=padding_bytes)
    until_power_cut(lambda: everything(model))
    return lambda after: _check(model, after)


def _crash_while_recovering(disk: MemoryFiles) -> Check:
    """Cut the power while a journal with a torn write is being recovered."""
    first = MemoryFiles()
    model = ModelledJournal(first)
    model.start()
    for size in (20, 20, 20):
        model.append(size)
        model.sync()
    model.append(40)
    model.write_only()
    for name in first.names(DIRECTORY):
        disk.put(DIRECTORY / name, first.read(DIRECTORY / name))
    segments = [name for name in first.names(DIRECTORY) if segment_sequence(name) is not None]
    last = disk.open_append(DIRECTORY / segments[-1])
    recovering = model.after_crash(disk)

    def recover() -> None:
        last.write(b"torn")
        recovering.start()
        recovering.append(1)
        recovering.sync()

    until_power_cut(recover)
    return lambda after: recovering.after_crash(after).start()


SYNCS = {
    "run.sync": "the batch of a group commit",
    "create_segment.sync": "a new segment's header",
    "create_segment.sync_directory": "a new segment's name",
    "write_extent.sync": "which segments there must be",
    "write_extent.sync_directory": "that file's name",
    "recover.sync": "what a restarted node found in the page cache",
    "recover.sync_directory": "the name of that copy",
}


def test_a_power_cut_at_any_byte_leaves_everything_durable_and_nothing_else() -> None:
    assert search(_run_everything, outcomes=1) is None


@pytest.mark.slow
def test_a_power_cut_at_any_byte_of_padded_segments_leaves_everything_durable() -> None:
    assert search(lambda disk: _run_everything(disk, 8_000), outcomes=1) is None


def test_a_power_cut_while_recovering_leaves_the_same_log() -> None:
    assert search(_crash_while_recovering, outcomes=6) is None


@pytest.mark.slow
def test_the_next_start_rewrites_what_a_failed_sync_lost() -> None:
    models: list[ModelledJournal] = []

    def run(disk: MemoryFiles) -> None:
        models.append(ModelledJournal(disk))
        in_short(models[-1])

    def start_again(disk: MemoryFiles) -> Check:
        again = models[-1].after_crash(disk)

        def resume() -> None:
            again.start()
            again.append(1)
            again.sync()
            again.drop(1)
            again.sync()

        until_power_cut(resume)
        return lambda after: _check(again, after)

    assert search_after_failed_syncs(run, start_again) is None


def test_every_sync_of_the_journal_is_listed() -> None:
    assert call_sites(_run_everything) == SYNCS.keys()


@pytest.mark.parametrize("site", sample_of(SYNCS, ["run.sync"]))
def test_a_missing_sync_is_caught(site: str) -> None:
    assert search(_run_everything, outcomes=40, lie=site) is not None
