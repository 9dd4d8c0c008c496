"""Ids are unique, increasing, and conform to RFC 9562."""

from collections.abc import Callable
from random import Random
from uuid import RFC_4122, UUID

import pytest

from raftq.common.uuid7 import Uuid7


def maker(times: list[int], random_bits: Callable[[int], int] | None = None) -> Uuid7:
    """Return a maker whose clock shows the given times one after the other."""
    remaining = iter(times)
    return Uuid7(lambda: next(remaining), random_bits or Random(7).getrandbits)


def test_an_id_has_the_form_of_version_7() -> None:
    made = UUID(bytes=maker([1_700_000_000_123])())
    assert made.version == 7 and made.variant == RFC_4122
    assert made.int >> 80 == 1_700_000_000_123


def test_ids_grow_within_a_millisecond() -> None:
    make = maker([5] * 1_000)
    made = [make() for _ in range(1_000)]
    assert made == sorted(set(made))


def test_ids_grow_when_the_clock_is_set_back() -> None:
    make = maker([1_000, 2_000, 10, 1_500, 2_000, 2_001])
    made = [make() for _ in range(6)]
    assert made == sorted(set(made))
    assert UUID(bytes=made[2]).int >> 80 == 2_000
    assert UUID(bytes=made[5]).int >> 80 == 2_001


def test_ids_grow_when_the_randomness_of_a_millisecond_is_used_up() -> None:
    make = maker([5] * 3, lambda bits: (1 << bits) - 1)
    made = [make() for _ in range(3)]
    assert made == sorted(set(made))
    assert UUID(bytes=made[1]).int >> 80 == 6
    assert all(UUID(bytes=each).version == 7 for each in made)


def test_a_clock_before_1970_still_makes_growing_ids() -> None:
    make = maker([-5, -4, 0, 3])
    made = [make() for _ in range(4)]
    assert made == sorted(set(made)) and all(len(each) == 16 for each in made)


@pytest.mark.parametrize("count", [0, 1, 2, 100])
def test_a_batch_of_ids_equals_single_ids(count: int) -> None:
    one_by_one, at_once = maker([5] * 101), maker([5] * 2)
    assert at_once.many(count) == [one_by_one() for _ in range(count)]
    assert at_once() == one_by_one()


def test_many_ids_grow_when_they_carry_over_into_the_upper_part() -> None:
    low_is_full = (1 << 62) - 1
    make = maker([5] * 101, lambda bits: low_is_full if bits == 74 else (1 << bits) - 1)
    made = make.many(100)
    assert made == sorted(set(made))
    assert all(UUID(bytes=each).version == 7 for each in made)
    assert all(UUID(bytes=each).variant == RFC_4122 for each in made)


def test_two_makers_in_the_same_millisecond_differ() -> None:
    assert maker([5], Random(1).getrandbits)() != maker([5], Random(2).getrandbits)()


@pytest.mark.parametrize("count", [1, 5])
def test_ids_increase_when_generation_is_reentered(count: int) -> None:
    chance, before, within = Random(7), list[bytes](), iter(range(3))

    def interrupted(bits: int) -> int:
        for _ in within:  # As a signal handler makes one, or another thread.
            before.append(make())
        return chance.getrandbits(bits)

    make = maker([5] * 10, interrupted)
    made = [*make.many(count), make()]
    assert len(before) == 3
    assert before + made == sorted({*before, *made})
