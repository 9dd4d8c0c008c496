"""The response to a retried command whose first response was lost."""

from collections.abc import Sequence
from dataclasses import replace
from typing import get_args

import pytest
from msgspec import structs
from tests.support.state_machine.machines import START_AT_MS, Driver, entry, task_id
from tests.support.state_machine.repetitions import STORIES, Story

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Cancel,
    Command,
    Enqueue,
    Fail,
    FailItem,
    FoundCluster,
    Lease,
    Requeue,
    RequeueItem,
    SetQueue,
)
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.options import NewTask, QueueChanges, TaskOptions
from raftq.protocol.replies import CommandReply, Done, Leased, Rejected, Settled, SettledTask
from raftq.protocol.versions import Since
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry

MARK = IdempotencyKey(b"m" * 16)
AGAIN = IdempotencyKey(MARK.id, 50)
UNKNOWN = "outcome_unknown"
PAUSE = SetQueue("q", QueueChanges(paused=True))
RESUME = SetQueue("q", QueueChanges(paused=False))
TAKES_KEY = TaskOptions(unique_key="daily")


class StoryRunner:
    """Applies the commands of a story, one entry for each command."""

    def __init__(self, version: int = Since.IDEMPOTENCY) -> None:
        self.machine = Machine()
        self.version = version
        self.wall_at_ms = START_AT_MS
        self.index = 0

    def execute(
        self, *commands: Command, mark: IdempotencyKey | None = None, lease_ms: int = 0
    ) -> Sequence[CommandReply]:
        replies: list[CommandReply] = []
        marks = [] if mark is None else [EntryIdempotencyKey(0, mark.id, mark.age_ms)]
        for command in commands:
            self.index += 1
            raw = encode_entry(self.version, lease_ms, self.wall_at_ms, [command], marks)
            applied = self.machine.apply(raw, self.index)
            assert applied.rejected is None and applied.errors == 0, applied
            replies += [self.machine.answer(reply) for reply in applied.replies]
            self.machine.check_invariants()
        return replies

    def until_the_retry(self, story: Story) -> CommandReply:
        """Apply everything except the retry, and return the first response, which was lost."""
        self.version = max(self.version, story.version)
        self.execute(*story.before)
        (first,) = self.execute(story.command, mark=MARK if story.is_marked else None)
        self.wall_at_ms += story.wall_ms
        self.index += 1
        self.machine.apply(entry(lease_ms=story.lease_ms, wall_at_ms=self.wall_at_ms), self.index)
        self.execute(*story.since)
        return first


def test_every_command_has_a_story() -> None:
    assert set(STORIES) == set(get_args(Command))


@pytest.mark.parametrize("story", STORIES.values(), ids=[each.__name__ for each in STORIES])
@pytest.mark.parametrize("is_loaded", [False, True], ids=["", "from a snapshot"])
def test_retry_gets_the_original_response_and_changes_nothing(
    story: Story, is_loaded: bool
) -> None:
    runner = StoryRunner()
    first = runner.until_the_retry(story)
    if is_loaded:
        runner.machine = Machine.load(runner.machine.dump())
    before = runner.machine.state_hash, runner.machine.content_hash()
    (again,) = runner.execute(story.command, mark=AGAIN if story.is_marked else None)
    if isinstance(first, Leased):
        first = structs.replace(first, is_repeat=True)
    if isinstance(first, Settled) and isinstance(again, Settled) and not story.is_marked:
        # The response is recomputed from the token.
        again = structs.replace(again, index=first.index)
    expected = first if story.hears is None else story.hears
    if isinstance(expected, Done) and story.hears is not None:
        expected = structs.replace(expected, index=runner.index)
    assert again == expected
    assert (runner.machine.state_hash, runner.machine.content_hash()) == before


@pytest.mark.parametrize(
    "story",
    [each for each in STORIES.values() if each.is_marked],
    ids=[kind.__name__ for kind, each in STORIES.items() if each.is_marked],
)
def test_without_an_idempotency_key_the_retry_is_a_new_request(story: Story) -> None:
    """Otherwise the story would prove nothing."""
    runner = StoryRunner()
    first = runner.until_the_retry(replace(story))
    before = runner.machine.state_hash
    (again,) = runner.execute(story.command)
    assert again != first or runner.machine.state_hash != before


# ---------------------------------------------------------------- what is remembered


@pytest.mark.parametrize(
    ("command", "since"),
    [
        (Cancel([task_id(1)]), Enqueue("q", [NewTask(task_id(1), b"")])),
        (RESUME, PAUSE),
        (Enqueue("q", [NewTask(task_id(1), b"", options=TAKES_KEY)]), Cancel([task_id(9)])),
    ],
    ids=["nothing was there", "it was so already", "it was rejected"],
)
def test_delayed_duplicate_of_a_no_op_has_no_effect(command: Command, since: Command) -> None:
    """Its client received a response long ago."""
    runner = StoryRunner()
    runner.execute(Enqueue("q", [NewTask(task_id(9), b"", options=TAKES_KEY)]))
    (first,) = runner.execute(command, mark=MARK)
    runner.execute(since)
    before = runner.machine.state_hash
    assert runner.execute(command, mark=MARK) == [first]
    assert runner.machine.state_hash == before


def test_equal_requests_with_different_keys_are_both_executed() -> None:
    runner = StoryRunner()
    runner.execute(PAUSE, mark=MARK)
    runner.execute(RESUME)
    (second,) = runner.execute(PAUSE, mark=IdempotencyKey(b"n" * 16))
    assert second == Done(True, 3)


def test_commands_with_idempotency_keys_keep_their_order_among_others() -> None:
    driver = Driver()
    new = [Enqueue("q", [NewTask(task_id(number), b"")]) for number in range(1, 6)]
    marks = [EntryIdempotencyKey(1, MARK.id), EntryIdempotencyKey(3, b"n" * 16)]
    replies = driver.apply(*new, marks=marks).replies
    responses = [driver.machine.answer(reply) for reply in replies]
    assert [getattr(each, "tasks")[0].id for each in responses] == [  # noqa: B009
        task_id(number) for number in range(1, 6)
    ]
    assert driver.lease_numbers(5) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("places", [[7], [1, 0], [0, 0]])
def test_idempotency_keys_without_a_matching_command_are_ignored(places: list[int]) -> None:
    marks = [
        EntryIdempotencyKey(place, bytes([number]) * 16) for number, place in enumerate(places)
    ]
    driver = Driver()
    assert len(driver.apply(PAUSE, RESUME, marks=marks).replies) == 2


# ---------------------------------------------------------------- what is not known any more


def test_response_is_kept_for_longer_than_a_request_may_take() -> None:
    runner = StoryRunner()
    (first,) = runner.execute(PAUSE, mark=MARK)
    runner.execute(RESUME)
    for _ in range(limits.TIMEOUT_MS_MAX // limits.LEASE_TIME_STEP_MAX_MS):
        runner.execute(RESUME, lease_ms=limits.LEASE_TIME_STEP_MAX_MS)
    (again,) = runner.execute(PAUSE, mark=IdempotencyKey(MARK.id, limits.TIMEOUT_MS_MAX))
    assert again == first


def _is_unknown(reply: CommandReply) -> bool:
    return isinstance(reply, Rejected) and reply.code == UNKNOWN


def test_retry_after_early_eviction_gets_outcome_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ANSWERS_KEPT_MAX", 2)
    runner = StoryRunner()
    runner.execute(PAUSE, mark=MARK)
    runner.execute(RESUME, mark=IdempotencyKey(b"n" * 16), lease_ms=100)
    runner.execute(PAUSE, mark=IdempotencyKey(b"o" * 16), lease_ms=100)
    for _ in range(2):
        before = runner.machine.state_hash
        (again,) = runner.execute(PAUSE, mark=IdempotencyKey(MARK.id, 300))
        assert _is_unknown(again) and runner.machine.state_hash == before
        runner.machine = Machine.load(runner.machine.dump())
    (younger,) = runner.execute(RESUME, mark=IdempotencyKey(b"p" * 16, 150))
    assert younger == Done(True, runner.index), "its first try was never done"
    (first,) = runner.execute(PAUSE, mark=IdempotencyKey(b"q" * 16))
    assert first == Done(True, runner.index), "a first try is done, whatever is forgotten"


def test_large_responses_are_evicted_for_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ANSWER_BYTES_KEPT_MAX", 1_000)
    runner = StoryRunner()
    many = Enqueue("q", [NewTask(task_id(number), b"") for number in range(100)])
    runner.execute(many, mark=MARK)
    (again,) = runner.execute(many, mark=AGAIN)
    assert _is_unknown(again)


@pytest.mark.parametrize("report", [Fail([FailItem(1, "x")]), Requeue([RequeueItem(1)])])
def test_settlement_retried_after_early_eviction_never_gets_lease_lost(
    report: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ANSWERS_KEPT_MAX", 1)
    runner = StoryRunner()
    runner.execute(Enqueue("q", [NewTask(task_id(1), b"")]))
    for number in (1, 2):
        runner.execute(Lease(["q"], 1, 30_000, "w", str(number)))
        runner.execute(report if number == 1 else Requeue([RequeueItem(2)]))
    runner.execute(Lease(["q"], 1, 30_000, "w", "3"))
    runner.machine = Machine.load(runner.machine.dump())
    assert runner.execute(report) == [Settled([SettledTask(None, UNKNOWN)], runner.index)]
    never = runner.execute(Requeue([RequeueItem(9)]))
    assert never == [Settled([SettledTask(None, "lease_lost")], runner.index)]


def test_requests_from_before_the_upgrade_to_idempotency_keys_get_outcome_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    runner = StoryRunner(version=2)
    runner.execute(PAUSE, mark=MARK)  # Old entries have no idempotency keys.
    runner.execute(RESUME, lease_ms=1_000)
    runner.version = Since.IDEMPOTENCY
    runner.execute(RESUME, lease_ms=1_000)
    assert _is_unknown(runner.execute(PAUSE, mark=IdempotencyKey(MARK.id, 2_000))[0])
    assert runner.execute(PAUSE, mark=IdempotencyKey(b"n" * 16, 500)) == [Done(True, runner.index)]


def test_new_cluster_has_no_lost_responses() -> None:
    runner = StoryRunner(version=2)
    runner.execute(FoundCluster("c1"))
    runner.version = Since.IDEMPOTENCY
    assert runner.execute(PAUSE, mark=IdempotencyKey(MARK.id, 5_000)) == [Done(True, runner.index)]


def test_restored_cluster_returns_the_responses_from_before_the_backup() -> None:
    runner = StoryRunner()
    first = runner.execute(PAUSE, mark=MARK)
    runner.machine.begin_new_cluster("f" * 32)
    assert runner.execute(PAUSE, mark=AGAIN) == first
