"""No endless stream of calls starves another, under any combination of limits and features."""

from random import Random

import pytest
from tests.support.examples import examples
from tests.support.state_machine.contests import FEATURES, SLOTS, random_contest
from tests.support.state_machine.samples import seeds


def check_that_every_stream_runs(contest, seconds=30):
    for _ in range(2):
        assert not contest.starving_streams(seconds)


def draw_features_and_slots(seed):
    rng = Random(f"test {seed}")
    chances = dict.fromkeys(FEATURES, 0.25) | {"override": 0.6, "priorities": 0.6}
    features = [feature for feature, chance in chances.items() if rng.random() < chance]
    if {"second queue", "queue limit"} <= {*features}:
        features.remove(rng.choice(["second queue", "queue limit"]))  # See the last test.
    return features, rng.choice([1, 1, 2, 3, SLOTS])


UNLUCKY_SEEDS = {
    "another ready task gets ahead of a reservation": 531,
    "another lane always gets the token of a tenant": 317,
    "two reserving lanes take all turns": 481,
    "the gate always has another reservation": 506,
    "the turn in the waitlist always comes too early": 2120,
    "another tenant's task is always ready before the only worker asks": 693,
    "a later reservation always takes the only worker": 1182,
    "the only worker takes another task until the reservation ends": 5680,
    "a later reservation hides the lane whose turn it is": 7005,
}


@pytest.mark.parametrize("slots", [1, SLOTS])
@pytest.mark.parametrize("danger", UNLUCKY_SEEDS)
def test_no_stream_starves_in_a_periodic_order(danger, slots):
    contest = random_contest(UNLUCKY_SEEDS[danger], ["override"])
    contest.slots = slots
    contest.run(10_000)
    check_that_every_stream_runs(contest)
