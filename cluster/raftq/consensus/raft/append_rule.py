"""A follower's decision on one AppendEntries, as a pure function.

PySyncObj truncates everything after `previous_index`, including matching entries that it has
already acknowledged or applied. With pipelining, that happens constantly. This module skips the
matching prefix, so that PySyncObj sees only entries that it lacks and truncates only real conflicts
(Raft paper, figure 2: "if an existing entry conflicts with a new one").
"""

from typing import TypeAlias

import msgspec

from raftq.consensus.peers.messages import AppendEntries
from raftq.consensus.raft.raft_log import RaftLog


class Deliver(msgspec.Struct, frozen=True):
    """Pass this message to the engine, because it continues our verified log."""

    message: AppendEntries


class RejectAppend(msgspec.Struct, frozen=True):
    """The message does not match our log, so the leader should resend from `next_index`."""

    next_index: int


class Acknowledge(msgspec.Struct, frozen=True):
    """The log already has these entries. Acknowledge `last_index` and keep the unverified rest."""

    last_index: int


Decision: TypeAlias = Deliver | RejectAppend | Acknowledge


def decide(message: AppendEntries, log: RaftLog, commit_index: int) -> Decision:
    """Decide how to handle an AppendEntries from the leader of the current term.

    `commit_index` is this node's own. Up to that index, its log equals the leader's.
    """
    trimmed = _skip_compacted(message, log)
    if trimmed is None or trimmed.previous_index is None:
        return RejectAppend(min(log.last_index, max(commit_index, log.first_index)) + 1)
    previous = trimmed.previous_index
    if previous > log.last_index or log.term_at(previous) != trimmed.previous_term:
        return RejectAppend(_start_of_conflict(previous, log, commit_index))
    position = 0
    for _, index, term in trimmed.entries:
        if index > log.last_index or log.term_at(index) != term:
            break
        position += 1
    rest = trimmed.entries[position:]
    if position:
        _, index, term = trimmed.entries[position - 1]
        trimmed = replace_start(trimmed, index, term, rest)
        previous = index
    if rest or previous == log.last_index:
        return Deliver(trimmed)
    if log.term_at(log.last_index) == message.term:
        # The leader of this term wrote our tail itself, so all of it is verified.
        return Deliver(replace_start(trimmed, log.last_index, message.term, []))
    return Acknowledge(previous)


def replace_start(
    message: AppendEntries, index: int, term: int, entries: list[tuple[bytes, int, int]]
) -> AppendEntries:
    """Return the message as if it had started after (`index`, `term`)."""
    return AppendEntries(message.term, message.commit_index, index, term, entries)


def _skip_compacted(message: AppendEntries, log: RaftLog) -> AppendEntries | None:
    """Drop entries that our snapshot covers: they are committed, hence equal to ours.

    Returns None if the message does not reach our first entry.
    """
    previous = message.previous_index
    if previous is None or previous >= log.first_index:
        return message
    offset = log.first_index - previous
    if len(message.entries) < offset:
        return None
    return replace_start(
        message, log.first_index, log.term_at(log.first_index), message.entries[offset:]
    )


def _start_of_conflict(previous: int, log: RaftLog, commit_index: int) -> int:
    """Return the first index of our conflicting term, from which the leader should resend.

    PySyncObj steps back one entry per round trip, which takes minutes for a long conflicting tail.
    """
    if previous > log.last_index:
        return log.last_index + 1
    conflicting = log.term_at(previous)
    floor = max(log.first_index, commit_index)
    index = previous
    while index - 1 > floor and log.term_at(index - 1) == conflicting:
        index -= 1
    return index
