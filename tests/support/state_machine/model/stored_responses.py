"""Stored responses, which are returned again to retries."""

from tests.support.state_machine.model.world import SlowAnswer, World

from raftq.protocol import limits
from raftq.protocol.replies import CommandReply, Rejected, SettledTask
from raftq.protocol.wire.entries import EntryIdempotencyKey


def of_mark(world: World, mark: EntryIdempotencyKey) -> CommandReply | None:
    """Return the response to a request that must not be executed again."""
    for each in world.answers:
        if each.key == mark.id:
            assert not isinstance(each.reply, SettledTask)
            return each.reply
    is_forgotten = world.lease_now_ms - mark.age_ms <= world.answers_lost_until_ms
    return Rejected("outcome_unknown", "") if mark.age_ms and is_forgotten else None


def of_end(world: World, token: int, by: str) -> SettledTask | None:
    """Return the stored response to the settlement of a lease."""
    for each in world.answers:
        if each.key == (token, by):
            assert isinstance(each.reply, SettledTask)
            return each.reply
    return None


def keep(world: World, key: bytes | tuple[int, str], reply: CommandReply | SettledTask) -> None:
    """Store a response, evicting the oldest if necessary."""
    world.answers.append(SlowAnswer(key, world.lease_now_ms, reply))
    while len(world.answers) > limits.ANSWERS_KEPT_MAX:
        oldest = _evict_oldest(world)
        if isinstance(oldest.key, tuple):
            world.lost_token = max(world.lost_token, oldest.key[0])


def pass_time(world: World) -> None:
    """Evict the responses that no retry can refer to any more."""
    while world.answers and world.answers[0].at_ms + limits.ANSWER_MEMORY_MS <= world.lease_now_ms:
        _evict_oldest(world)


def _evict_oldest(world: World) -> SlowAnswer:
    oldest = world.answers.pop(0)
    world.answers_lost_until_ms = oldest.at_ms
    return oldest
