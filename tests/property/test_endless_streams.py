"""No endless stream of calls starves another of its queue, whatever limits and features apply."""

from random import Random

import pytest
from tests.support.examples import examples
from tests.support.state_machine.contests import FEATURES, SLOTS, Contest, random_contest
from tests.support.state_machine.samples import seeds

from raftq.protocol.commands import SetLimit, SetQueue
from raftq.protocol.options import KeyLimit, QueueChanges
from raftq.protocol.versions import Since


def check_that_every_stream_runs(contest, seconds=30):
    for _ in range(2):
        assert not contest.starving_streams(seconds)


def draw_features_and_slots(seed):
    rng = Random(f"test {seed}")
    chances = dict.fromkeys(FEATURES, 0.25) | {"override": 0.6, "priorities": 0.6}
    features = {feature for feature, chance in chances.items() if rng.random() < chance}
    # With these, one queue can always ask first, which decides between queues. See the last test.
    if "second queue" in features:
        features -= {"queue limit", "prefetch"}
    return features, rng.choice([1, 1, 2, 3, SLOTS])


@pytest.mark.parametrize("seed", seeds(20, examples(200)))
def test_no_stream_starves_under_random_limits_and_features(seed):
    features, slots = draw_features_and_slots(seed)
    contest = random_contest(seed, features)
    contest.slots = slots
    contest.run(3_000)
    # One slot can need minutes for the backlogs of eight streams of long calls.
    check_that_every_stream_runs(contest, seconds=1_500)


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


def starts_of_two_queues(version, queue_concurrency):
    """The queues share a limit key, and other calls keep `a` busy."""
    contest, rng = Contest(), Random(0)
    contest.version, contest.order = version, lambda queues: rng.sample(queues, len(queues))
    contest.apply(SetLimit("k", KeyLimit(1)))
    contest.apply(SetQueue("a", QueueChanges(concurrency=queue_concurrency)))
    contest.stream("b", 100, queue="b", limit_key="k")
    contest.run(7)
    if queue_concurrency:
        contest.stream("other", 50)
    contest.stream("a", 100, limit_key="k")
    contest.run(5_000)
    return len(contest.started["a"]), len(contest.started["b"])


@pytest.mark.parametrize("version", [Since.TENANT_LIMITS - 1, Since.TENANT_LIMITS])
def test_shared_slot_never_waits_for_a_busy_queue_as_in_the_last_release(version):
    assert starts_of_two_queues(version, 1) == (0, 51)
    assert min(starts_of_two_queues(version, None)) >= 15
