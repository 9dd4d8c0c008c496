"""Ready lines and start timers, compared with lists."""

from random import Random

import pytest
from tests.support.state_machine.samples import seeds

from raftq.core.queues.line import ReadyLine
from raftq.core.queues.timers import StartTimers
from raftq.core.tasks.id_table import SEQUENCE_MAX


class ListedLine:
    """A line as two lists."""

    def __init__(self) -> None:
        self.returned: list[int] = []
        self.waiting: list[int] = []

    def all(self) -> list[int]:
        return sorted(self.returned) + self.waiting

    def remove(self, sequence: int) -> None:
        (self.returned if sequence in self.returned else self.waiting).remove(sequence)


def _assert_equal(line: ReadyLine, model: ListedLine) -> None:
    assert line.returned() == sorted(model.returned)
    assert list(line.waiting()) == model.waiting
    assert list(line) == model.all()
    assert len(line) == len(model.all())


@pytest.mark.parametrize("removing", [0, 1, 4, 12])
@pytest.mark.parametrize("seed", seeds(2, 6))
def test_line_yields_all_its_tasks_with_returned_ones_first(seed: int, removing: int) -> None:
    random, line, model = Random(seed), ReadyLine(), ListedLine()
    gone: list[int] = []
    sequence = 1
    for step in range(4_000):
        match random.randrange(6 + removing):
            case 0 | 1:
                sequence += random.choice((0, 0, 1, 7))
                count = random.choice((1, 1, 2, 40))
                line.append(sequence, count)
                model.waiting += range(sequence, sequence + count)
                sequence += count
            case 2 if gone:
                back = gone.pop(random.randrange(len(gone)))
                line.put_back(back)
                model.returned.append(back)
            case 3 if gone:  # This may be a task that was removed from the middle.
                again = gone.pop(random.randrange(len(gone)))
                line.append(again, 1)
                model.waiting.append(again)
            case 4 | 5:
                for expected in model.all()[: random.choice((1, 1, 30))]:
                    assert line.first() == expected == line.pop()
                    model.remove(expected)
                    gone.append(expected)
            case _ if model.all():
                some = random.choice(random.choice((model.all(), model.all()[:3])))
                line.remove(some)
                model.remove(some)
                gone.append(some)
            case _:
                assert line.first() == (model.all() or [0])[0]
        if step % 50 == 0:
            _assert_equal(line, model)
    _assert_equal(line, model)


@pytest.mark.parametrize("ways", [("append",), ("put_back",), ("append", "put_back")])
def test_task_that_is_removed_and_appended_repeatedly_has_its_newest_position(
    ways: tuple[str, ...],
) -> None:
    random, line, model = Random(3), ReadyLine(), ListedLine()
    for _ in range(3_000):
        sequence = random.randrange(1, 12)
        if sequence in model.all():
            line.remove(sequence)
            model.remove(sequence)
        elif random.choice(ways) == "append":
            line.append(sequence, 1)
            model.waiting.append(sequence)
        else:
            line.put_back(sequence)
            model.returned.append(sequence)
        _assert_equal(line, model)
        assert line.first() == (model.all() or [0])[0]


@pytest.mark.parametrize("count", [65_535, 65_536, 200_000])
def test_run_too_long_for_one_packed_number_loses_no_task(count: int) -> None:
    line = ReadyLine()
    line.append(1, 1)
    line.append(5, count)
    line.append(5 + count, 3)
    assert list(line.waiting()) == [1, *range(5, 5 + count + 3)]


def _numbers_held(line: ReadyLine) -> int:
    """Return how many numbers it holds in all."""
    marks = line._removed or {}  # pyright: ignore[reportPrivateUsage]
    returned = line._returned  # pyright: ignore[reportPrivateUsage]
    blocks = line._blocks  # pyright: ignore[reportPrivateUsage]
    is_returned = 0 if returned is None else len(returned.heap) + len(returned.members)
    return sum(map(len, blocks)) + len(marks) + is_returned


def test_a_line_of_a_million_consecutive_sequences_holds_a_few_numbers() -> None:
    line = ReadyLine()
    line.append(2_000_000, 1)
    for first in range(1, 1_000_000, 100):
        line.append(first, 100)
    assert _numbers_held(line) <= 1_000_000 // 2**15
    assert list(line.waiting()) == [2_000_000, *range(1, 1_000_001)]


def test_drained_line_holds_no_memory() -> None:
    line = ReadyLine()
    for sequence in range(1, 20_000, 2):
        line.append(sequence, 1)
    for sequence in range(1, 20_000, 2):
        assert line.pop() == sequence
    assert _numbers_held(line) == 0 and line.first() == line.pop() == 0


@pytest.mark.parametrize("add", ["append", "put_back"])
@pytest.mark.parametrize("goes", ["removed", "taken", "both"])
def test_memory_is_proportional_to_the_contents(add: str, goes: str) -> None:
    random, line = Random(1), ReadyLine()
    for sequence in range(1, 20_000):
        if add == "append":
            line.append(sequence, 1)
        else:
            line.put_back(sequence)
    live = list(range(1, 20_000))
    if goes == "both":  # The removed tasks come after all that are popped.
        for sequence in live[10_000:]:
            line.remove(sequence)
        del live[10_000:]
    elif goes == "removed":
        random.shuffle(live)
    while live:
        if goes == "removed":
            line.remove(live.pop())
        else:
            assert line.pop() == live.pop(0)
        assert _numbers_held(line) <= 3 * len(live) + 3_100
    assert _numbers_held(line) == 0


def test_removing_an_absent_task_fails_an_assertion() -> None:
    line = ReadyLine()
    with pytest.raises(AssertionError, match="task 7 is not in line"):
        line.remove(7)


def test_highest_sequence_number_fits_into_a_line_and_the_start_timers() -> None:
    line, starts = ReadyLine(), StartTimers()
    line.append(1, 1)
    line.append(SEQUENCE_MAX, 1)
    starts.add(2**53, SEQUENCE_MAX)
    assert line.pop() == 1
    assert line.pop() == starts.pop_due(2**53) == SEQUENCE_MAX


def test_tasks_start_by_time_and_then_by_sequence_number() -> None:
    random, starts = Random(5), StartTimers()
    entries = [(random.randrange(50), sequence) for sequence in range(1, 500)]
    for at_ms, sequence in random.sample(entries, len(entries)):
        starts.add(at_ms, sequence)
    assert sorted(starts) == [sequence for _, sequence in entries]
    for at_ms, sequence in sorted(entries):
        assert starts.next_ms() == at_ms
        assert starts.pop_due(at_ms - 1) == 0
        assert starts.pop_due(at_ms) == sequence
    assert len(starts) == 0 and starts.next_ms() is None and starts.pop_due(2**60) == 0


@pytest.mark.parametrize("seed", seeds(2, 6))
def test_task_removed_from_the_start_timers_does_not_start(seed: int) -> None:
    random, starts = Random(seed), StartTimers()
    entries: set[tuple[int, int]] = set()
    for _ in range(6_000):
        entry = (random.randrange(1, 40), random.randrange(1, 60))
        if entry in entries:
            starts.remove(*entry)
            entries.remove(entry)
        elif random.randrange(10):
            starts.add(*entry)
            entries.add(entry)
        elif entries:
            first = min(entries)
            assert starts.pop_due(first[0]) == first[1]
            entries.remove(first)
        assert len(starts) == len(entries)
        assert starts.next_ms() == (min(entries)[0] if entries else None)
    assert sorted(starts) == sorted(sequence for _, sequence in entries)


def test_cancelled_start_timer_is_freed_before_it_is_due() -> None:
    starts = StartTimers()
    for sequence in range(1, 20_001):
        starts.add(1_000 + sequence, sequence)
    for sequence in range(20_000, 1, -1):
        starts.remove(1_000 + sequence, sequence)
        heap = starts._heap  # pyright: ignore[reportPrivateUsage]
        held = len(heap._heap) + len(heap._removed or ())
        assert held <= 3 * len(starts) + 3_000
    assert list(starts) == [1]
