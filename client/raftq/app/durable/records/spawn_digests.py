"""Digests of the jobs that a spawn starts, and the pairing of jobs with recorded digests.

A job is a single child task, or a workflow of several. It is compared through its *encoded calls*:
the name, queue, keys and arguments of each of its tasks. `JobEncodings` has the two ways in which
they are encoded.

Each encoding of a job has two digests. The exact digest covers every byte. The order-independent
digest ignores the order inside arguments, because a set is encoded as a list whose order differs
between processes. `make_note` stores the digests in a note, and `RecordedJobs` reads them.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias, cast

import msgspec
from msgspec import Raw

from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.step_digests import DIGEST_BYTES, digest

EncodedJob: TypeAlias = Sequence[Raw]
"""The encoded call of each task in a job. A call has a task's name, queue, keys and arguments."""
_DecodedCall: TypeAlias = tuple[str, str, Any, list[Any]]
_SHORT_DIGEST_BYTES: Final = 5
"""The size of a digest in `Note.child_calls`. The note of the largest group then has 28 kB."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_call: Final = msgspec.msgpack.Decoder(tuple[str, str, Any, list[tuple[Any, Raw]]]).decode


class TaskName(NamedTuple):
    """The two parts of a task's full name, for example "shop.tasks" and "ship"."""

    module: str
    short_name: str

    @property
    def full_name(self) -> str:
        return f"{self.module}.{self.short_name}"


class JobEncodings(NamedTuple):
    """The jobs of one spawn, encoded in two ways. Both lists have them in the same order."""

    with_task_defaults: Sequence[EncodedJob]
    """With what `@app.task(…)` adds, such as a queue, and with short task names, such as "ship"."""
    without_task_defaults: Sequence[EncodedJob]
    """With only what the call specifies, and with full task names, such as "shop.ship"."""

    @property
    def job_count(self) -> int:
        return len(self.with_task_defaults)

    def limited_to(self, job_count: int) -> JobEncodings:
        """Return the encodings of only the first `job_count` jobs."""
        return JobEncodings(*[jobs[:job_count] for jobs in self])


def task_names(encoded_calls: Iterable[Raw]) -> tuple[str, ...]:
    """Return the task name in each encoded call, which is its first field."""
    return tuple(_decode_call(call)[0] for call in encoded_calls)


def make_note(jobs: JobEncodings, full_task_names: list[str] | None) -> Note:
    """Return the note by which a replay recognizes a spawn's jobs. `RecordedJobs` reads it."""
    return Note(
        # One entry for each job lets a replay find the jobs in any order.
        children=[_pack_digests(job, DIGEST_BYTES) for job in jobs.with_task_defaults],
        # One digest of the whole list confirms quickly that nothing has changed.
        all_children=_exact_digest(jobs.with_task_defaults),
        # These digests still match if a deployment gives a child task another default queue.
        child_calls=of_calls(jobs.without_task_defaults),
        # The names let a replay recognize a child task that has moved to another module.
        child_tasks=full_task_names,
    )


def of_calls(jobs: Sequence[EncodedJob]) -> bytes:
    """Return the value of `Note.child_calls`: the digests of all jobs, shortened to save space."""
    return b"".join(_pack_digests(job, _SHORT_DIGEST_BYTES) for job in jobs)


def _pack_digests(job: EncodedJob, digest_size: int) -> bytes:
    """Return a job's exact digest followed by its order-independent one, as a note stores them.

    Only the second one matches in a replay if an argument is a set, whose order can differ.
    """
    return _exact_digest(job)[:digest_size] + _order_independent_digest(job)[:digest_size]


class _JobDigests(NamedTuple):
    """The recorded digests of a spawn's jobs. Each list has one digest for each job."""

    exact: list[bytes]
    order_independent: list[bytes]


def _unpack_digests(packed_jobs: Sequence[bytes], digest_size: int) -> _JobDigests:
    """Split each job's stored bytes into its exact digest and its order-independent digest."""
    return _JobDigests(
        exact=[packed[:digest_size] for packed in packed_jobs],
        order_independent=[packed[digest_size:] for packed in packed_jobs],
    )


class RecordedJobs:
    """Reads what `make_note` has stored about a spawn's jobs."""

    def __init__(self, note: Note) -> None:
        self._note: Final = note

    @property
    def has_digests(self) -> bool:
        """Whether the note has digests of jobs, which only the note of a spawn can have."""
        return self._note.children is not None

    @property
    def has_digests_without_task_defaults(self) -> bool:
        """Whether the note has digests that omit the tasks' defaults. Older workers store none."""
        return self._note.child_calls != b""

    @property
    def count(self) -> int:
        """The number of recorded jobs."""
        return len(self._note.children or ())

    @property
    def digest_of_all_jobs(self) -> bytes:
        """One digest of all jobs in their order. It is empty in an older worker's record."""
        return self._note.all_children

    @property
    def full_task_names(self) -> list[str] | None:
        """The names of the tasks, or None if they were too long or an older worker omitted them."""
        return self._note.child_tasks

    def digests_with_task_defaults(self) -> _JobDigests:
        """Return the jobs' digests that cover what `@app.task(…)` adds, such as the queue."""
        return _unpack_digests(self._note.children or (), DIGEST_BYTES)

    def digests_without_task_defaults(self) -> _JobDigests:
        """Return the jobs' digests that omit what `@app.task(…)` adds, such as the queue."""
        return _unpack_digests(_split_by_job(self._note.child_calls), _SHORT_DIGEST_BYTES)


def _split_by_job(joined_digests: bytes) -> list[bytes]:
    """Split the concatenated digests of a spawn's jobs into one piece for each job."""
    size_per_job = 2 * _SHORT_DIGEST_BYTES  # A job has an exact and an order-independent digest.
    starts = range(0, len(joined_digests), size_per_job)
    return [joined_digests[start : start + size_per_job] for start in starts]


def of_any_job(note: Note) -> set[bytes]:
    """Return the digests of all jobs in a spawn's note. Spawns share a job if their sets overlap.

    Each job is digested both with and without the defaults of its `@app.task(…)`, such as the
    queue. The second kind survives a change of those defaults, but older workers do not store it.
    """
    digests_with_task_defaults = note.children or ()
    digests_without_task_defaults = _split_by_job(note.child_calls)
    return {*digests_with_task_defaults, *digests_without_task_defaults}


def _exact_digest(job_or_jobs: EncodedJob | Sequence[EncodedJob]) -> bytes:
    """Return the digest of the exact bytes of one job, or of a list of jobs."""
    return digest(_encode(job_or_jobs))


def _order_independent_digest(job: EncodedJob) -> bytes:
    """Return a digest of a job that ignores the order of the items inside each argument.

    The set {"a", "b"} may be encoded as ["a", "b"] in one process, and as ["b", "a"] in another.
    """
    return digest(_encode(_decode_with_sorted_collections(job)))


def _decode_with_sorted_collections(job: EncodedJob) -> list[_DecodedCall]:
    """Decode the call of each task in a job, and sort the collections inside its arguments."""
    calls: list[_DecodedCall] = []
    for task_name, queue, keys, arguments in map(_decode_call, job):
        sorted_arguments = [
            (index_or_keyword, _reencode_sorted_if_possible(value))
            for index_or_keyword, value in arguments
        ]
        calls.append((task_name, queue, keys, sorted_arguments))
    return calls


def _reencode_sorted_if_possible(argument: Raw) -> bytes:
    """Encode an argument again with its collections sorted, or as it is if that is impossible."""
    try:
        return _encode_sorted(msgspec.msgpack.decode(argument))
    except msgspec.DecodeError, TypeError, RecursionError:
        return bytes(argument)  # For example, the keys of a map are maps.


def _encode_sorted(value: object) -> bytes:
    """Encode a value with all nested collections sorted, so that their order has no effect."""
    if isinstance(value, dict):
        items = cast("dict[object, object]", value).items()
        return _encode(sorted([_encode_sorted(key) + _encode_sorted(item) for key, item in items]))
    if isinstance(value, list | tuple):
        return _encode(sorted(map(_encode_sorted, cast("Sequence[object]", value))))
    return _encode(value)


class _Comparison(NamedTuple):
    """One way to compare this run's jobs with the recorded ones."""

    jobs: Sequence[EncodedJob]
    digest_of: Callable[[EncodedJob], bytes]
    recorded_digests: list[bytes]


def match_all_jobs(jobs: Sequence[EncodedJob], recorded: RecordedJobs) -> Sequence[int] | None:
    """Return each job's index in a spawn's record, or None if more than their order has changed.

    For example, the result is [1, 0] if the two jobs of a group have changed places.

    Args:
        jobs: This run's jobs as they would be enqueued, with their tasks' defaults.
    """
    job_count = len(jobs)
    is_identical = recorded.digest_of_all_jobs == _exact_digest(jobs)
    if is_identical:
        return range(job_count)
    recorded_digests = recorded.digests_with_task_defaults()
    recorded_index_by_job = _match_by_comparisons(
        _Comparison(jobs, _exact_digest, recorded_digests.exact),
        _Comparison(jobs, _order_independent_digest, recorded_digests.order_independent),
    )
    do_all_match = len(recorded_index_by_job) == job_count == recorded.count
    return [recorded_index_by_job[index] for index in range(job_count)] if do_all_match else None


def match_jobs_partially(jobs: JobEncodings, recorded: RecordedJobs) -> dict[int, int]:
    """Map each job's index to its index in a spawn's record. Omit jobs that match no recorded job.

    The jobs are compared first without the defaults of their `@app.task(…)`, and then with them.
    Suppose that a group has `ship(1)` on its default queue and `ship(1)` on the explicit queue
    "fast". If the default becomes "fast", only the first comparison still distinguishes them.
    """
    bare_jobs, bare_digests = jobs.without_task_defaults, recorded.digests_without_task_defaults()
    full_jobs, full_digests = jobs.with_task_defaults, recorded.digests_with_task_defaults()
    return _match_by_comparisons(
        _Comparison(bare_jobs, _exact_digest, bare_digests.exact),
        _Comparison(full_jobs, _exact_digest, full_digests.exact),
        # A job still matches if only the order inside an argument differs, as that of a set can.
        _Comparison(bare_jobs, _order_independent_digest, bare_digests.order_independent),
        _Comparison(full_jobs, _order_independent_digest, full_digests.order_independent),
    )


def _match_by_comparisons(*comparisons: _Comparison) -> dict[int, int]:
    """Map each job's index in this run to the index of the recorded job that it matches.

    The comparisons are applied in order, each only to the jobs that have no match yet. A job that
    none of them matches is omitted.
    """
    matches: dict[int, int] = {}
    for comparison in comparisons:
        if comparison.recorded_digests:  # An older worker's record lacks some kinds of digest.
            matches |= _match_remaining_jobs(comparison, earlier_matches=matches)
    return matches


def _match_remaining_jobs(
    comparison: _Comparison, *, earlier_matches: dict[int, int]
) -> dict[int, int]:
    """Match each unmatched job with the first unmatched recorded job that has the same digest.

    The result, like `earlier_matches`, maps a job's index in this run to its index in the record.
    """
    recorded_indexes_by_digest = _indexes_by_digest(
        comparison.recorded_digests, excluded_indexes=set(earlier_matches.values())
    )
    digest_size = len(comparison.recorded_digests[0])  # Recorded digests may be shortened.
    new_matches: dict[int, int] = {}
    for index, job in enumerate(comparison.jobs):
        if index in earlier_matches:
            continue
        job_digest = comparison.digest_of(job)[:digest_size]
        if recorded_indexes := recorded_indexes_by_digest.get(job_digest):
            new_matches[index] = recorded_indexes.popleft()
    return new_matches


def _indexes_by_digest(
    digests: list[bytes], *, excluded_indexes: set[int]
) -> dict[bytes, deque[int]]:
    """Map each digest to the indexes at which it occurs. Identical jobs have the same digest."""
    indexes: defaultdict[bytes, deque[int]] = defaultdict(deque)
    for index, job_digest in enumerate(digests):
        if index not in excluded_indexes:
            indexes[job_digest].append(index)
    return indexes


def with_recorded_names(
    jobs: Sequence[EncodedJob], renamings: Sequence[Mapping[str, str]], recorded: RecordedJobs
) -> list[EncodedJob]:
    """Return a spawn's jobs under the task names that they had when the spawn was recorded.

    Args:
        jobs: This run's jobs, encoded with full task names such as "mail.ship".
        renamings: Candidate maps from current task names to former ones. If "shop.ship" has moved
            to the module `mail`, the right one is {"mail.ship": "shop.ship"}.
    """
    recorded_digests = set(recorded.digests_without_task_defaults().order_independent)
    no_renaming: Mapping[str, str] = {}  # A job whose tasks have not moved matches as it is.
    candidates = [no_renaming, *renamings]
    restored_jobs: list[EncodedJob] = []
    for job in jobs:
        renaming = _find_matching_renaming(job, candidates, recorded_digests)
        restored_jobs.append(job if renaming is None else _rename_tasks(job, renaming))
    return restored_jobs


def _find_matching_renaming(
    job: EncodedJob, renamings: Sequence[Mapping[str, str]], recorded_digests: set[bytes]
) -> Mapping[str, str] | None:
    """Return the first renaming of tasks under which a job matches a recorded job, or None.

    Args:
        job: The encoded calls of one task, or of all tasks in a workflow.
        recorded_digests: The recorded jobs' digests, which were computed after sorting the
            collections inside the arguments, and then shortened.
    """
    sorted_calls = _decode_with_sorted_collections(job)
    for renaming in renamings:
        renamed_calls = _with_task_names_replaced(sorted_calls, renaming)
        if digest(_encode(renamed_calls))[:_SHORT_DIGEST_BYTES] in recorded_digests:
            return renaming
    return None


def _rename_tasks(job: EncodedJob, renaming: Mapping[str, str]) -> EncodedJob:
    """Return a copy of an encoded job, with its task names replaced according to `renaming`."""
    renamed_calls = _with_task_names_replaced(map(_decode_call, job), renaming)
    return [Raw(_encode(call)) for call in renamed_calls]


def _with_task_names_replaced(
    calls: Iterable[_DecodedCall], renaming: Mapping[str, str]
) -> list[_DecodedCall]:
    """Return the calls, with each task name that is a key of `renaming` replaced by its value."""
    return [
        (renaming.get(task_name, task_name), queue, keys, arguments)
        for task_name, queue, keys, arguments in calls
    ]
