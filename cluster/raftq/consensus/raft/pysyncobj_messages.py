"""PySyncObj's messages, which are dictionaries, as our typed ones, and back."""

from typing import Any, TypeAlias

from raftq.consensus.peers.messages import (
    AppendEntries,
    NextIndex,
    RaftMessage,
    RequestVote,
    SnapshotPart,
    TimeoutNow,
    Vote,
)

Fields: TypeAlias = dict[str, Any]
"""A message as PySyncObj makes it; its type says what the other keys hold."""


def append_entries(message: Fields) -> AppendEntries:
    """Return a PySyncObj append_entries message that carries log entries."""
    return AppendEntries(
        message["term"],
        message["commit_index"],
        message["prevLogIdx"],
        message["prevLogTerm"],
        message["entries"],
    )


def from_pysyncobj(message: Fields, term: int) -> RaftMessage:
    """Return any other PySyncObj message; `term` is the sender's, which its acks lack."""
    match message["type"]:
        case "next_node_idx":
            return NextIndex(
                term,
                message["next_node_idx"],
                message["success"],
                message["reset"],
            )
        case "request_vote":
            return RequestVote(
                message["term"],
                message["last_log_index"],
                message["last_log_term"],
                is_transfer=False,
            )
        case "response_vote":
            return Vote(message["term"])
        case "timeout_now":
            return TimeoutNow(message["term"])
        case kind:
            raise AssertionError(f"PySyncObj sent a message of unexpected type {kind!r}")


def to_pysyncobj(message: RaftMessage) -> dict[str, object]:
    """Return the dictionary that PySyncObj expects for a message."""
    match message:
        case AppendEntries(term, commit_index, previous_index, previous_term, entries):
            return {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": previous_index,
                "prevLogTerm": previous_term,
                "entries": entries,
            }
        case SnapshotPart(term=term, offset=offset, data=data, is_last=is_last):
            return {
                "type": "append_entries",
                "term": term,
                # A snapshot says nothing of the entries in our log, so it moves no commit index.
                "commit_index": 0,
                "serialized": (data, offset == 0, is_last),
            }
        case NextIndex(next_index=next_index, success=success, reset=reset):
            return next_node_idx(next_index, success=success, reset=reset)
        case RequestVote(term=term, last_index=last_index, last_term=last_term):
            return {
                "type": "request_vote",
                "term": term,
                "last_log_index": last_index,
                "last_log_term": last_term,
            }
        case Vote(term=term):
            return {"type": "response_vote", "term": term}
        case TimeoutNow(term=term):
            return {"type": "timeout_now", "term": term}


def next_node_idx(next_index: int, *, success: bool, reset: bool) -> dict[str, object]:
    """Return an answer to append_entries."""
    return {
        "type": "next_node_idx",
        "next_node_idx": next_index,
        "success": success,
        "reset": reset,
    }
