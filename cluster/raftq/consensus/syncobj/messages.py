"""Conversion between our typed messages and PySyncObj's dictionaries."""

from typing import Any, TypeAlias

from raftq.consensus.peers.messages import (
    AppendEntries,
    AppendEntriesResponse,
    RaftMessage,
    RequestVote,
    RequestVoteResponse,
    SnapshotPart,
    TimeoutNow,
)

Fields: TypeAlias = dict[str, Any]


def append_entries(message: Fields) -> AppendEntries:
    return AppendEntries(
        message["term"],
        message["commit_index"],
        message["prevLogIdx"],
        message["prevLogTerm"],
        message["entries"],
    )


def from_pysyncobj(message: Fields, term: int) -> RaftMessage:
    """Convert any message except AppendEntries. PySyncObj's responses lack the sender's `term`."""
    match message["type"]:
        case "next_node_idx":
            return AppendEntriesResponse(
                term, message["next_node_idx"], message["success"], message["reset"]
            )
        case "request_vote":
            return RequestVote(
                message["term"],
                message["last_log_index"],
                message["last_log_term"],
                is_transfer=False,
            )
        case "response_vote":
            return RequestVoteResponse(message["term"])
        case "timeout_now":
            return TimeoutNow(message["term"])
        case kind:
            raise AssertionError(f"PySyncObj sent a message of unexpected type {kind!r}")


def to_pysyncobj(message: RaftMessage) -> dict[str, object]:
    # These two are on the hot path, where a class pattern costs as much as a function call.
    if isinstance(message, AppendEntriesResponse):
        return next_node_idx(message.next_index, success=message.success, reset=message.reset)
    if isinstance(message, AppendEntries):
        return {
            "type": "append_entries",
            "term": message.term,
            "commit_index": message.commit_index,
            "prevLogIdx": message.previous_index,
            "prevLogTerm": message.previous_term,
            "entries": message.entries,
        }
    match message:
        case SnapshotPart(term=term, offset=offset, data=data, is_last=is_last):
            return {
                "type": "append_entries",
                "term": term,
                # A snapshot does not verify our entries, so it must not advance the commit index.
                "commit_index": 0,
                "serialized": (data, offset == 0, is_last),
            }
        case RequestVote(term=term, last_index=last_index, last_term=last_term):
            return {
                "type": "request_vote",
                "term": term,
                "last_log_index": last_index,
                "last_log_term": last_term,
            }
        case RequestVoteResponse(term=term):
            return {"type": "response_vote", "term": term}
        case TimeoutNow(term=term):
            return {"type": "timeout_now", "term": term}


def next_node_idx(next_index: int, *, success: bool, reset: bool) -> dict[str, object]:
    return {
        "type": "next_node_idx",
        "next_node_idx": next_index,
        "success": success,
        "reset": reset,
    }
