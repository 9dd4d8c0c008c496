"""The chunks of a dump.

A chunk is a MessagePack array `[kind, …]`. Kinds are only ever added, and written only if entries
of the version that brought them were applied: nodes that know no such entries read the others.
Kind 3 was of dumps before the first release.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftq.core.queues.ready_queue import LinePart
from raftq.core.snapshots.task_rows import DumpInstant, TaskRow, TaskSequence
from raftq.core.state.limit_keys import LimitRow
from raftq.core.state.remembered_answers import NEVER_MS, AnswerRow
from raftq.core.state.schedules import ScheduleRow
from raftq.core.state.values import KeptValue
from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.names import NameCounts
from raftq.protocol import limits
from raftq.protocol.fields import TaskId, TaskState
from raftq.protocol.options import QueueSettings, Quota
from raftq.protocol.topics import Binding
from raftq.protocol.versions import ENTRY_VERSION


class HeadChunk(Struct, array_like=True, frozen=True, tag=0):
    """The clocks, and what there is once."""

    lease_now_ms: int
    wall_now_ms: int
    cluster_id: str | None
    hash: int
    last_sequence: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)]
    last_token: int
    quota: Quota = Quota()
    quota_bucket: tuple[int, int] | None = None


class VersionedHeadChunk(HeadChunk, array_like=True, frozen=True, tag=17):
    """The same since there are formats by the version of entries."""

    entry_version: Annotated[int, Meta(ge=3, le=ENTRY_VERSION)] = ENTRY_VERSION
    answers_lost_until_ms: int = NEVER_MS
    lost_token: int = 0
    answers_kept: int = 0


class QueueChunk(Struct, array_like=True, frozen=True, tag=1):
    """A queue, with its counts since the cluster began."""

    name: str
    enqueued: int
    counts: dict[str, int]
    settings: QueueSettings = QueueSettings()
    bucket: tuple[int, int] | None = None
    enqueue_bucket: tuple[int, int] | None = None


class TasksChunk(Struct, array_like=True, frozen=True, tag=2):
    """Tasks to which something has happened."""

    rows: list[TaskRow]


class OutcomesChunk(Struct, array_like=True, frozen=True, tag=4):
    """Tasks whose outcomes are kept for the usual time, oldest first."""

    sequences: list[int]


class RequestsChunk(Struct, array_like=True, frozen=True, tag=5):
    """The lease calls of a worker that are known: request id and tokens."""

    worker: str
    used_at_ms: int
    requests: list[tuple[str, list[int]]]


class PackedChunk(Struct, array_like=True, frozen=True, tag=7):
    """Tasks to which nothing has happened: ascending sequences, and a packed row of each."""

    sequences: list[TaskSequence]
    rows: bytes


class LineChunk(Struct, array_like=True, frozen=True, tag=8):
    """A part of a queue's ready tasks, in the order in which they go out."""

    queue: str
    part: LinePart


class TimedOutcomesChunk(Struct, array_like=True, frozen=True, tag=9):
    """Tasks whose outcomes are kept until an instant."""

    rows: list[tuple[DumpInstant, TaskSequence]]


class OrderKeyChunk(Struct, array_like=True, frozen=True, tag=10):
    """The line of an order key; the first has it."""

    key: str
    sequences: list[TaskSequence]


class UniqueKeysChunk(Struct, array_like=True, frozen=True, tag=11):
    """Who has unique keys: key, task, until when, and how the task ended."""

    rows: list[tuple[str, TaskSequence, TaskId, DumpInstant, TaskState | None]]


class LimitKeysChunk(Struct, array_like=True, frozen=True, tag=12):
    """The limits of keys, and what is left of their rates."""

    rows: list[LimitRow]


class SchedulesChunk(Struct, array_like=True, frozen=True, tag=13):
    """The schedules, and how far they are."""

    rows: list[ScheduleRow]


class ForgottenChunk(Struct, array_like=True, frozen=True, tag=14):
    """Which tasks were forgotten lately."""

    young: list[int]
    old: list[int]


class OverChunk(Struct, array_like=True, frozen=True, tag=16):
    """Tasks that are over, and whose children or parents do not know it yet, in their order."""

    sequences: list[TaskSequence]
    told_until: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)] = 0
    """The last child of the first of them that knows."""


class DatedOutcomesChunk(Struct, array_like=True, frozen=True, tag=20):
    """What `OutcomesChunk` has, and since when, in lease time, each is an outcome."""

    rows: list[tuple[TaskSequence, DumpInstant | None]]


class DatedTimedOutcomesChunk(Struct, array_like=True, frozen=True, tag=21):
    """What `TimedOutcomesChunk` has, and since when, in lease time, each is an outcome."""

    rows: list[tuple[DumpInstant, TaskSequence, DumpInstant | None]]


class TombstonesChunk(Struct, array_like=True, frozen=True, tag=22):
    """What is left of forgotten tasks, oldest first; packed rows."""

    rows: bytes


class AnswersChunk(Struct, array_like=True, frozen=True, tag=18):
    """What calls were answered, oldest first."""

    rows: list[AnswerRow]


class WakesChunk(Struct, array_like=True, frozen=True, tag=15):
    """When queues are looked at again."""

    rows: list[tuple[str, DumpInstant]]


class NamesChunk(Struct, array_like=True, frozen=True, tag=23):
    """The names of tasks, with their numbers and counts; before all tasks."""

    rows: list[NameCounts]


class LabelledTasksChunk(TasksChunk, array_like=True, frozen=True, tag=24):
    """What `TasksChunk` has, and the label of each."""

    labels: list[tuple[str | None, bool]]


class DeletedQueueChunk(QueueChunk, array_like=True, frozen=True, tag=25):
    """A queue that no list shows."""


class QueueNumbersChunk(Struct, array_like=True, frozen=True, tag=26):
    """The queues by their numbers, which are else their places; before all tasks."""

    names: list[str]
    deletions: int


class ExpiringQueuesChunk(Struct, array_like=True, frozen=True, tag=27):
    """Queues that end when they are not used for so many milliseconds."""

    rows: list[tuple[str, int]]


class BindingsChunk(Struct, array_like=True, frozen=True, tag=28):
    """Who listens to which topics."""

    rows: list[Binding]


class ValuesChunk(Struct, array_like=True, frozen=True, tag=29):
    """Values, in the order in which they go."""

    rows: list[KeptValue]


class PayloadRows(Struct, array_like=True, frozen=True, tag=6):
    """Payloads, in the order of their tasks; sequences are told by their distances.

    They come last in a dump, so that a snapshot's reader can leave them where they are and find
    each by the first sequence of its chunk.
    """

    distances: list[int]
    """The first sequence, then how much greater each is than the one before."""
    payloads: list[bytes]
    """From format 6 on, an empty one is the one before it: copies of a published task have one."""

    def rows(self) -> Iterator[tuple[int, bytes]]:
        """Yield (sequence, payload).

        Raises:
            ValueError: There are more of one than of the other.
        """
        payload = b""
        for sequence, own in zip(accumulate(self.distances), self.payloads, strict=True):
            payload = own or payload
            yield sequence, payload


Chunk: TypeAlias = (
    HeadChunk
    | VersionedHeadChunk
    | QueueChunk
    | TasksChunk
    | OutcomesChunk
    | RequestsChunk
    | PackedChunk
    | LineChunk
    | TimedOutcomesChunk
    | OrderKeyChunk
    | UniqueKeysChunk
    | LimitKeysChunk
    | SchedulesChunk
    | ForgottenChunk
    | WakesChunk
    | OverChunk
    | DatedOutcomesChunk
    | DatedTimedOutcomesChunk
    | TombstonesChunk
    | AnswersChunk
    | NamesChunk
    | LabelledTasksChunk
    | DeletedQueueChunk
    | QueueNumbersChunk
    | ExpiringQueuesChunk
    | BindingsChunk
    | ValuesChunk
    | PayloadRows
)
encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder[Chunk](Chunk).decode
_decode_payloads: Final = msgspec.msgpack.Decoder(PayloadRows).decode


def payload_chunks(rows: Iterable[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Yield (first sequence, chunk) for rows in ascending order."""
    sequences: list[int] = []
    payloads: list[bytes] = []
    size = 0
    for sequence, payload in rows:
        if payload and size >= limits.PAYLOAD_CHUNK_BYTES:
            yield sequences[0], _chunk(sequences, payloads)
            sequences, payloads, size = [], [], 0
        sequences.append(sequence)
        payloads.append(payload)
        size += len(payload) or 1
    if payloads:
        yield sequences[0], _chunk(sequences, payloads)


def _chunk(sequences: list[int], payloads: list[bytes]) -> bytes:
    distances = [sequences[0], *(after - before for before, after in pairwise(sequences))]
    return encode(PayloadRows(distances, payloads))


def payload_rows(chunk: bytes) -> dict[int, bytes]:
    """Return the payloads of a chunk by sequence.

    Raises:
        msgspec.MsgspecError: It is no such chunk.
        ValueError: It is malformed.
    """
    return dict(_decode_payloads(chunk).rows())
