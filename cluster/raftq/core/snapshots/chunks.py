"""The chunks of a dump.

A chunk is a MessagePack array `[kind, …]`. Kinds are only ever added. A kind is written only after
an entry of the version that introduced it has been applied, so older nodes can read a dump until
then. Kind 3 was used only before the first release.
"""

from collections.abc import Iterable, Iterator
from itertools import accumulate, pairwise
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta, Struct

from raftq.core.limiting.limit_keys import LimitRow
from raftq.core.queues.ready_queue import LinePart
from raftq.core.queues.token_bucket import Bucket
from raftq.core.snapshots.limit_rows import LimiterRow
from raftq.core.snapshots.task_rows import DumpTimestamp, DurableRow, TaskRow, TaskSequence
from raftq.core.state.feeds import Feed
from raftq.core.state.groups import Groups
from raftq.core.state.schedules import ScheduleRow
from raftq.core.state.stored_responses import NEVER_MS, ResponseRow, UsedKeysRow
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.names import NameCounts
from raftq.core.tasks.task import Debounce
from raftq.protocol import limits
from raftq.protocol.fields import Priority, TaskId, TaskState
from raftq.protocol.history import Places
from raftq.protocol.options import QueueSettings, Quota
from raftq.protocol.topics import Binding
from raftq.protocol.versions import ENTRY_VERSION


class HeadChunk(Struct, array_like=True, frozen=True, tag=0):
    lease_now_ms: int
    wall_now_ms: int
    cluster_id: str | None
    hash: int
    last_sequence: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)]
    last_token: int
    quota: Quota = Quota()
    quota_bucket: Bucket | None = None


class VersionedHeadChunk(HeadChunk, array_like=True, frozen=True, tag=17):
    """The head from entry version 3 on, when formats became tied to the entry version."""

    entry_version: Annotated[int, Meta(ge=3, le=ENTRY_VERSION)] = ENTRY_VERSION
    answers_lost_until_ms: int = NEVER_MS
    lost_token: int = 0
    answers_kept: int = 0


class QueueChunk(Struct, array_like=True, frozen=True, tag=1):
    """A queue, with its counts since the cluster was founded."""

    name: str
    enqueued: int
    counts: dict[str, int]
    settings: QueueSettings = QueueSettings()
    bucket: Bucket | None = None
    enqueue_bucket: Bucket | None = None


class TasksChunk(Struct, array_like=True, frozen=True, tag=2):
    """The tasks that a packed row cannot represent."""

    rows: list[TaskRow]


class OutcomesChunk(Struct, array_like=True, frozen=True, tag=4):
    """The outcomes with the default retention, oldest first."""

    sequences: list[int]


class RequestsChunk(Struct, array_like=True, frozen=True, tag=5):
    """The recent lease requests of one worker, each with its request id and tokens."""

    worker: str
    used_at_ms: int
    requests: list[tuple[str, list[int]]]


class PackedChunk(Struct, array_like=True, frozen=True, tag=7):
    """Untouched tasks: their ascending sequence numbers and their packed rows."""

    sequences: list[TaskSequence]
    rows: bytes


class LineChunk(Struct, array_like=True, frozen=True, tag=8):
    queue: str
    part: LinePart


class FairRoundChunk(Struct, array_like=True, frozen=True, tag=77):
    """After how many turns the round of a line's fair keys closes. It follows the line's parts."""

    queue: str
    priority: Priority
    turns_left: Annotated[int, Meta(ge=0)]


class TimedOutcomesChunk(Struct, array_like=True, frozen=True, tag=9):
    """The outcomes with a custom TTL, each with its eviction time."""

    rows: list[tuple[DumpTimestamp, TaskSequence]]


class OrderKeyChunk(Struct, array_like=True, frozen=True, tag=10):
    """The tasks that are queued for an order key. The first one holds the key."""

    key: str
    sequences: list[TaskSequence]


class UniqueKeysChunk(Struct, array_like=True, frozen=True, tag=11):
    """The holders of unique keys: key, sequence number, task id, expiry and final state."""

    rows: list[tuple[str, TaskSequence, TaskId, DumpTimestamp, TaskState | None]]


class LimitKeysChunk(Struct, array_like=True, frozen=True, tag=12):
    """The limit keys before entry version 12."""

    rows: list[LimitRow]


class LimiterChunk(Struct, array_like=True, frozen=True, tag=76):
    rows: list[LimiterRow]


class SchedulesChunk(Struct, array_like=True, frozen=True, tag=13):
    rows: list[ScheduleRow]


class EvictedIdsChunk(Struct, array_like=True, frozen=True, tag=14):
    young: list[int]
    old: list[int]


class PendingNotificationsChunk(Struct, array_like=True, frozen=True, tag=16):
    """The finished tasks whose children or parents have not all been notified, in order."""

    sequences: list[TaskSequence]
    notified_until: Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)] = 0
    """The last notified child of the first task."""


class DatedOutcomesChunk(Struct, array_like=True, frozen=True, tag=20):
    """An `OutcomesChunk` with the lease time at which each retention started."""

    rows: list[tuple[TaskSequence, DumpTimestamp | None]]


class DatedTimedOutcomesChunk(Struct, array_like=True, frozen=True, tag=21):
    """A `TimedOutcomesChunk` with the lease time at which each retention started."""

    rows: list[tuple[DumpTimestamp, TaskSequence, DumpTimestamp | None]]


class TombstonesChunk(Struct, array_like=True, frozen=True, tag=22):
    """Tombstones as packed rows, oldest first."""

    rows: bytes


class ResponsesChunk(Struct, array_like=True, frozen=True, tag=18):
    """The stored responses for retries, oldest first."""

    rows: list[ResponseRow]


class QueueTimersChunk(Struct, array_like=True, frozen=True, tag=15):
    rows: list[tuple[str, DumpTimestamp]]


class NamesChunk(Struct, array_like=True, frozen=True, tag=23):
    """Task names with their numbers and counts. It precedes all tasks."""

    rows: list[NameCounts]


class LabelledTasksChunk(TasksChunk, array_like=True, frozen=True, tag=24):
    labels: list[tuple[str | None, bool]]


class DeletedQueueChunk(QueueChunk, array_like=True, frozen=True, tag=25):
    pass


class QueueNumbersChunk(Struct, array_like=True, frozen=True, tag=26):
    """Queue names by number. It precedes all tasks. Without it, queues are numbered in order."""

    names: list[str]
    deletions: int


class ExpiringQueuesChunk(Struct, array_like=True, frozen=True, tag=27):
    rows: list[tuple[str, int]]


class BindingsChunk(Struct, array_like=True, frozen=True, tag=28):
    rows: list[Binding]


class ValuesChunk(Struct, array_like=True, frozen=True, tag=29):
    """Items of the key-value store, in expiry order."""

    rows: list[tuple[str, bytes, int, int, int]]
    """The fields of `KeptValue`."""


class UsedKeysChunk(Struct, array_like=True, frozen=True, tag=37):
    """The idempotency keys that callers chose, oldest first."""

    rows: list[UsedKeysRow]


class ExpectedStepChunk(Struct, array_like=True, frozen=True, tag=30):
    step_ms: int


class FixedStartsChunk(Struct, array_like=True, frozen=True, tag=31):
    rows: list[tuple[int, bytes]]


class QueueHistoryChunk(Struct, array_like=True, frozen=True, tag=38):
    """The queues that have a retention of history of their own."""

    rows: list[tuple[str, int]]


class RecordedSinceChunk(Struct, array_like=True, frozen=True, tag=70):
    """The queues whose history was switched on again, each with the time of that."""

    rows: list[tuple[str, int]]


class ResultKeysChunk(Struct, array_like=True, frozen=True, tag=39):
    """The values that may be released to the history, oldest first. It follows the values."""

    first_index: int
    released_index: int
    keys: list[str]


class ReleasedResultsChunk(Struct, array_like=True, frozen=True, tag=71):
    """The buckets of `ReleasedResults`, in their order."""

    rows: list[tuple[int, bytes]]


class SlotlessChunk(Struct, array_like=True, frozen=True, tag=72):
    """The leases whose concurrency slots were freed. It follows the limit keys."""

    tokens: list[int]


class SecretPlacesChunk(Struct, array_like=True, frozen=True, tag=75):
    """The secret arguments that workers have marked."""

    rows: list[tuple[TaskSequence, Places]]


class DurableRowsChunk(Struct, array_like=True, frozen=True, tag=40):
    """The steps and signals of tasks, up to entry version 7."""

    rows: list[tuple[TaskSequence, DurableRow]]


class DurableChunk(Struct, array_like=True, frozen=True, tag=48):
    rows: list[tuple[TaskSequence, Durable]]


class DebouncedChunk(Struct, array_like=True, frozen=True, tag=41):
    rows: list[tuple[TaskSequence, Debounce]]


class ResumableChunk(Struct, array_like=True, frozen=True, tag=42):
    sequences: list[TaskSequence]


class GroupsChunk(Struct, array_like=True, frozen=True, tag=43):
    groups: Groups


class ReadyTimesChunk(Struct, array_like=True, frozen=True, tag=44):
    """When tasks became ready, for those that did not become ready at their start time."""

    rows: list[tuple[TaskSequence, DumpTimestamp]]


class LineNumbersChunk(Struct, array_like=True, frozen=True, tag=45):
    """The line numbers that debounced calls inherited. It follows the tasks and precedes lines."""

    rows: list[tuple[TaskSequence, TaskSequence]]


class OutdatedChunk(Struct, array_like=True, frozen=True, tag=46):
    """Debounced calls that died, each with the id of a newer call that has started."""

    rows: list[tuple[TaskSequence, TaskId]]


class HeldChunk(Struct, array_like=True, frozen=True, tag=52):
    """The tasks that a recall keeps in memory, each with the wall time at which that ends."""

    rows: list[tuple[TaskId, DumpTimestamp]]


class FeedsChunk(Struct, array_like=True, frozen=True, tag=60):
    rows: list[tuple[TaskSequence, Feed]]


class SignalKeysChunk(Struct, array_like=True, frozen=True, tag=61):
    rows: list[tuple[int, bytes]]


class CountChunk(Struct, array_like=True, frozen=True, tag=47):
    """The number of chunks before this one. From entry version 7 on, it ends the state chunks."""

    count: int


class PayloadRows(Struct, array_like=True, frozen=True, tag=6):
    """Payloads in sequence order, with delta-encoded sequence numbers.

    They come last in a dump, so that a reader can leave them in the snapshot file and find each one
    by the first sequence number of its chunk.
    """

    distances: list[int]
    """The first sequence number, followed by the difference of each from the previous one."""
    payloads: list[bytes]
    """From format 6 on, an empty payload repeats the previous one (copies of a published task)."""

    def rows(self) -> Iterator[tuple[int, bytes]]:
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
    | FairRoundChunk
    | TimedOutcomesChunk
    | OrderKeyChunk
    | UniqueKeysChunk
    | LimitKeysChunk
    | LimiterChunk
    | SchedulesChunk
    | EvictedIdsChunk
    | QueueTimersChunk
    | PendingNotificationsChunk
    | DatedOutcomesChunk
    | DatedTimedOutcomesChunk
    | TombstonesChunk
    | ResponsesChunk
    | NamesChunk
    | LabelledTasksChunk
    | DeletedQueueChunk
    | QueueNumbersChunk
    | ExpiringQueuesChunk
    | BindingsChunk
    | ValuesChunk
    | UsedKeysChunk
    | ExpectedStepChunk
    | FixedStartsChunk
    | QueueHistoryChunk
    | ResultKeysChunk
    | DurableRowsChunk
    | DurableChunk
    | DebouncedChunk
    | ResumableChunk
    | GroupsChunk
    | ReadyTimesChunk
    | LineNumbersChunk
    | OutdatedChunk
    | HeldChunk
    | FeedsChunk
    | SignalKeysChunk
    | RecordedSinceChunk
    | SlotlessChunk
    | SecretPlacesChunk
    | ReleasedResultsChunk
    | CountChunk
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
    """Return a chunk's payloads by sequence. Bad input raises `MsgspecError` or `ValueError`."""
    return dict(_decode_payloads(chunk).rows())
