"""All messages between nodes, as typed MessagePack arrays.

A frame on the peer port is `u32 length (little-endian) | message`. The first frame from each side
must be `PeerHello`. Nothing is pickled, and no message outside this file is accepted.
"""

import struct
from enum import StrEnum
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftq.protocol.errors import ErrorDetail, InvalidRequest
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.wire.codec import MALFORMED

LogIndex: TypeAlias = Annotated[int, Meta(ge=0, le=2**62)]
Term: TypeAlias = Annotated[int, Meta(ge=0, le=2**62)]
Sequence: TypeAlias = Annotated[int, Meta(ge=0, le=2**62)]
Name: TypeAlias = Annotated[str, Meta(max_length=128)]
StateHash: TypeAlias = Annotated[str, Meta(pattern="^[0-9a-f]{16}$")]

FRAME_HEADER: Final = struct.Struct("<I")


class Memory(StrEnum):
    """Whether a node still has its Raft state, as reported in its hello."""

    KEPT = "kept"
    """It has all its votes and acknowledged entries."""
    FRESH = "fresh"
    """Its data directory is new, and it has not taken part in any term."""
    LOST = "lost"
    """It is on probation."""


class PeerHello(Struct, array_like=True, frozen=True, tag=0):
    """Introduces a node to a peer.

    `metadata` holds addresses that the peer may pass to clients. `members_index` is the log index
    of the sender's member list, and `entry_version` is the newest entry version that it can apply.
    `directory` identifies its data directory, because two processes may use the same node id.
    `generation` is that of its state, or None if its release cannot resolve disputes.
    `silence_limit_seconds` is as in `Keepalive`, or 0 if its release does not know that message.
    """

    version: int
    sender: Name
    receiver: Name
    cluster_id: Name | None
    boot_id: Name
    metadata: Annotated[dict[Name, Name], Meta(max_length=16)]
    members_index: LogIndex = 0
    memory: Memory = Memory.KEPT
    entry_version: Annotated[int, Meta(ge=0, le=2**16)] = 2
    directory: Name = ""
    generation: Sequence | None = None
    silence_limit_seconds: Sequence = 0


class Keepalive(Struct, array_like=True, frozen=True, tag=16):
    """Shows that a link works, and sets how long the sender may be silent on it from now on."""

    silence_limit_seconds: Sequence


class AppendEntries(Struct, array_like=True, frozen=True, tag=1):
    """Replicate entries `(command, index, term)` after the entry at `previous_index`.

    `previous_index` is None if the leader no longer has that entry.
    """

    term: Term
    commit_index: LogIndex
    previous_index: LogIndex | None
    previous_term: Term | None
    entries: list[tuple[bytes, LogIndex, Term]]


class SnapshotPart(Struct, array_like=True, frozen=True, tag=2):
    """The paper's InstallSnapshot. `stream` and `offset` tie the parts of one file together."""

    term: Term
    stream: tuple[Name, Sequence]
    offset: Sequence
    data: bytes
    is_last: bool
    snapshot_index: LogIndex
    snapshot_term: Term


class AppendEntriesResponse(Struct, array_like=True, frozen=True, tag=3):
    """`success` acknowledges all entries before `next_index`, and `reset` asks the leader to
    continue from there. `term` is the sender's."""

    term: Term
    next_index: LogIndex
    success: bool
    reset: bool


class RequestVote(Struct, array_like=True, frozen=True, tag=4):
    """Requests a vote. `is_transfer` is set if the leader asked for this election."""

    term: Term
    last_index: LogIndex
    last_term: Term
    is_transfer: bool


class RequestVoteResponse(Struct, array_like=True, frozen=True, tag=5):
    """Grants a vote. A denial is not sent."""

    term: Term


class TimeoutNow(Struct, array_like=True, frozen=True, tag=6):
    """The leader of `term` asks the receiver to start an election at once."""

    term: Term


class PreVote(Struct, array_like=True, frozen=True, tag=7):
    """Asks whether a vote would be granted, without changing any term (dissertation 9.6)."""

    round: Sequence
    term: Term
    last_index: LogIndex
    last_term: Term


class PreVoteResponse(Struct, array_like=True, frozen=True, tag=8):
    round: Sequence
    term: Term
    granted: bool


class Heartbeat(Struct, array_like=True, frozen=True, tag=9):
    """Asserts leadership of a term. `round` numbers the heartbeats of one leader."""

    term: Term
    round: Sequence


class HeartbeatResponse(Struct, array_like=True, frozen=True, tag=10):
    """Confirms that the sender follows the leader of `term`, and reports its wall clock."""

    term: Term
    round: Sequence
    wall_at_ms: Annotated[int, Meta(ge=0, le=2**53)]
    held_jump_ms: Annotated[int, Meta(ge=0, le=2**53)] = 0
    """A jump of its clock that the sender is holding back. Older releases ignore the field."""
    has_waiters: bool = False
    """Whether a client waits for the sender to apply entries."""


class StaleTermResponse(Struct, array_like=True, frozen=True, tag=11):
    """Notifies the sender of a message with an old term that a newer term exists."""

    term: Term


class NotMember(Struct, array_like=True, frozen=True, tag=12):
    """Notifies a node that the committed member list at `members_index` omits it, or lists another
    data directory for it. `term` is the sender's if it is the leader, else 0."""

    cluster_id: Name
    members_index: LogIndex
    term: Term = 0
    is_replaced: bool = False


class ProbationProven(Struct, array_like=True, frozen=True, tag=13):
    """The leader of `term` notifies a node on probation that it may vote again."""

    term: Term


class ProbationEnded(Struct, array_like=True, frozen=True, tag=14):
    """The sender has durably ended its probation, so its responses count from now on."""


class ProblemReport(Struct, array_like=True, frozen=True, tag=15):
    """Describes the sender's problem, for the status of other nodes. Empty once it is resolved."""

    text: Annotated[str, Meta(max_length=512)]


class StateHashes(Struct, array_like=True, frozen=True, tag=42):
    """The sender's state hashes by log index. Only nodes that read entry version 6 receive it."""

    cluster_id: Name
    applied_index: LogIndex
    hashes: Annotated[dict[LogIndex, StateHash], Meta(max_length=64)]
    generation: Sequence = 0


class StateRequest(Struct, array_like=True, frozen=True, tag=43):
    """Asks a node of a newer generation for a part of a snapshot that covers `min_index`."""

    number: Sequence
    min_index: LogIndex
    offset: Sequence


class StatePart(Struct, array_like=True, frozen=True, tag=44):
    """Answers a `StateRequest`. `data` is empty at the end, and None if no snapshot is ready."""

    number: Sequence
    term: Term
    data: bytes | None


class ForwardedCall(Struct, array_like=True, frozen=True, tag=20):
    """A client's call for the leader to execute; `call` is a tagged `protocol` call."""

    call_id: Sequence
    timeout_ms: Annotated[int, Meta(ge=0, le=2**31)]
    call: msgspec.Raw
    idempotency_key: IdempotencyKey | None = None
    is_released: bool = False
    """Whether the call comes from a released client. Older nodes skip this field."""


class ForwardedReply(Struct, array_like=True, frozen=True, tag=21):
    call_id: Sequence
    reply: msgspec.Raw


class ForwardedError(Struct, array_like=True, frozen=True, tag=22):
    call_id: Sequence
    code: Name
    message: str
    details: dict[str, ErrorDetail]


class ForwardedCancel(Struct, array_like=True, frozen=True, tag=23):
    """The caller no longer waits for the reply to a forwarded call."""

    call_id: Sequence


RaftMessage: TypeAlias = (
    AppendEntries
    | SnapshotPart
    | AppendEntriesResponse
    | RequestVote
    | RequestVoteResponse
    | TimeoutNow
)
ElectorMessage: TypeAlias = (
    PreVote | PreVoteResponse | Heartbeat | HeartbeatResponse | StaleTermResponse
)
MembershipMessage: TypeAlias = NotMember | ProbationProven | ProbationEnded | ProblemReport
ForwardMessage: TypeAlias = ForwardedCall | ForwardedReply | ForwardedError | ForwardedCancel
StateMessage: TypeAlias = StateHashes | StateRequest | StatePart
PeerMessage: TypeAlias = (
    PeerHello | RaftMessage | ElectorMessage | MembershipMessage | ForwardMessage | StateMessage
)
LinkMessage: TypeAlias = PeerMessage | Keepalive
"""What a link carries. It handles keepalives itself, and delivers the rest."""

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final[msgspec.msgpack.Decoder[LinkMessage]] = msgspec.msgpack.Decoder(LinkMessage)


def encode_frame(message: LinkMessage) -> bytearray:
    frame = bytearray(FRAME_HEADER.size)
    _encoder.encode_into(message, frame, FRAME_HEADER.size)
    FRAME_HEADER.pack_into(frame, 0, len(frame) - FRAME_HEADER.size)
    return frame


def starts_reply(frame: bytearray) -> bool:
    """Return whether an incomplete frame is a `ForwardedReply`."""
    tag_at = FRAME_HEADER.size + 1  # The array's header takes one byte.
    return len(frame) > tag_at and frame[tag_at] == ForwardedReply.__struct_config__.tag


def decode_message(body: bytes | memoryview) -> LinkMessage:
    """Decode a frame's body, or raise `InvalidRequest` if it is malformed."""
    try:
        return _decoder.decode(body)
    except MALFORMED as error:
        raise InvalidRequest(f"malformed peer message: {error}") from None
