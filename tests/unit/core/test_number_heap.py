"""A number heap behaves like a sorted set, however its numbers are divided into heap and tail."""

from random import Random

import pytest

from raftq.core.queues import number_heap
from raftq.core.queues.number_heap import NumberHeap


@pytest.mark.parametrize("first", [1, 2**64 - 500], ids=["small", "too large to pack"])
@pytest.mark.parametrize("seed", range(5))
def test_heap_equals_a_sorted_set(monkeypatch, seed, first):
    monkeypatch.setattr(number_heap, "_BLOCK", 4)
    monkeypatch.setattr(number_heap, "OBSOLETE_SLACK", 2)
    random, heap, expected, had_tail = Random(seed), NumberHeap(), set(), False
    for step in range(1_500):
        newest, is_growing = first + step, step % 200 < 90
        if not expected or random.random() < (0.9 if is_growing else 0.1):
            number = random.choice((newest, newest, random.randint(first, newest)))
            if number not in expected:
                heap.push(number)
                expected.add(number)
        elif random.random() < 0.3:
            assert heap.pop() == min(expected)
            expected.remove(min(expected))
        else:
            heap.remove(number := random.choice(sorted(expected)))
            expected.remove(number)
        assert (len(heap), heap.first()) == (len(expected), min(expected, default=0))
        assert sorted(heap) == list(heap.ascending()) == sorted(expected)
        had_tail |= heap._tail is not None
    assert had_tail


def test_ascending_ignores_changes_after_its_first_step():
    heap, numbers = NumberHeap(), range(1, 3_000)
    for number in numbers:
        heap.push(number)
    seen = []
    for number in heap.ascending():
        heap.remove(number)
        heap.push(number + len(numbers))
        seen.append(number)
    assert seen == list(numbers)
