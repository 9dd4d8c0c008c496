"""The search for bad items charges no good item, and makes few calls during an outage."""

import pytest

from raftq.app.execution.bisection import Bisection


def search(size, fails, error_type="ValueError"):
    """Return the items that are charged an attempt, and the number of calls."""
    bisection, charged, done, calls = Bisection(range(size)), [], [], 0
    for part in bisection:
        calls += 1
        if fails(part, calls):
            culprits, abandoned = bisection.failed(part, error_type)
            charged += culprits + abandoned
        else:
            bisection.succeeded()
            done += part
    assert sorted(charged + done) == list(range(size)) and calls <= 2 * size - 1
    return set(charged), calls


def charges_only(bad, size, error_type="ValueError"):
    return search(size, lambda part, _: not bad.isdisjoint(part), error_type)[0] == bad


@pytest.mark.parametrize("length", [1, 10, 50, 85])
def test_adjacent_bad_items_fail_alone_wherever_they_are(length):
    for start in range(100):
        assert charges_only({(start + each) % 100 for each in range(length)}, 100), start


@pytest.mark.parametrize("size", [64, 100, 1_000])
@pytest.mark.parametrize("period", [2, 3, 10])
def test_periodic_bad_items_fail_alone(size, period):
    for offset in range(period):
        assert charges_only(set(range(offset, size, period)), size)


def test_the_only_good_item_of_a_small_batch_is_found():
    for size in range(1, 19):
        for good in range(size):
            assert charges_only(set(range(size)) - {good}, size)


def test_one_bad_item_takes_two_calls_per_halving():
    assert search(128, lambda part, _: 77 in part) == ({77}, 15)


@pytest.mark.parametrize("size", [20, 100, 1_000])
def test_an_outage_takes_a_constant_number_of_calls(size):
    assert search(size, lambda *_: True) == (set(range(size)), 21)


def test_an_outage_that_starts_during_the_search_ends_it_too():
    assert search(100, lambda _, call: call != 2) == (set(range(50, 100)), 101)


def test_calls_that_start_to_hang_during_the_search_end_it_soon():
    charged, calls = search(1_000, lambda _, call: call != 2, "TimeLimitExceeded")
    assert (charged, calls) == (set(range(500, 1_000)), 2 + 21)


@pytest.mark.parametrize("size", [100, 1_000])
def test_items_that_hang_fail_alone(size):
    adjacent = [range(start, start + 10) for start in range(0, size - 10, 7)]
    for bad in [*adjacent, range(0, size, 10), range(0, size, 3)]:
        assert charges_only(set(bad), size, "TimeLimitExceeded"), bad
