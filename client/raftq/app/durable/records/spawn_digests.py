"""Digests of the jobs that a spawn starts, and the pairing of jobs with recorded digests.

An *outline* is the encoded name, queue, keys and arguments of one child task. A job has one for
each task of its workflow, in two forms:

- `jobs_with_defaults` includes what a task's declaration adds, such as its queue or a default
  argument. It has short task names, such as "ship".
- `jobs_as_written` omits that, so it survives a changed declaration. It has full task names, such
  as "shop.ship".

Each form has two digests: one of the exact bytes, and one that ignores the order inside arguments,
because a set is encoded as a list whose order differs between processes. `make_note` stores them
in a note, and `RecordedJobs` reads them.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias, cast

import msgspec
from msgspec import Raw

from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.step_digests import DIGEST_BYTES, digest

JobOutlines: TypeAlias = Sequence[Sequence[Raw]]
"""For each job of a spawn, the outlines of its tasks."""
JobPairs: TypeAlias = dict[int, int]
"""Maps the index of a job in this run to its index in the record."""
_SHORT_DIGEST_BYTES: Final = 5
"""The size of a digest of a job as written. The note of the largest group then has 28 kB."""
_DecodedOutline: TypeAlias = tuple[str, str, Any, list[Any]]
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_outline: Final = msgspec.msgpack.Decoder(tuple[str, str, Any, list[tuple[Any, Raw]]]).decode


class TaskName(NamedTuple):
    """The two parts of a task's full name, for example "shop.tasks" and "ship"."""

    module: str
    short_name: str

    @property
    def full_name(self) -> str:
        return f"{self.module}.{self.short_name}"


def task_names(outlines: Iterable[Raw]) -> tuple[str, ...]:
    """Return the task name in each outline, which is its first field."""
    return tuple(_decode_outline(outline)[0] for outline in outlines)


def make_note(
    jobs_with_defaults: JobOutlines, jobs_as_written: JobOutlines, full_task_names: list[str] | None
) -> Note:
    """Return the note by which a replay recognizes a spawn's jobs. `RecordedJobs` reads it."""
    digests_with_defaults = [
        _exact_digest(job) + _digest_ignoring_order(job) for job in jobs_with_defaults
    ]
    digest_of_all_jobs = _exact_digest(jobs_with_defaults)
    digests_as_written = of_calls(jobs_as_written)
    return Note(
        children=digests_with_defaults,
        all_children=digest_of_all_jobs,
        child_calls=digests_as_written,
        child_tasks=full_task_names,
    )


def of_calls(jobs_as_written: JobOutlines) -> bytes:
    """Return two digests of each job, all concatenated, and shortened to fit into a note."""
    return b"".join(
        _exact_digest(job)[:_SHORT_DIGEST_BYTES] + _digest_ignoring_order(job)[:_SHORT_DIGEST_BYTES]
        for job in jobs_as_written
    )


class _JobDigests(NamedTuple):
    """The recorded digests of one form of a spawn's jobs. Each list has one for each job."""

    exact: list[bytes]
    ignoring_order: list[bytes]


class RecordedJobs:
    """Reads what `make_note` has stored about a spawn's jobs."""

    def __init__(self, note: Note) -> None:
        self._note: Final = note

    @property
    def has_digests(self) -> bool:
        return self._note.children is not None

    @property
    def has_digests_as_written(self) -> bool:
        """Whether the digests survive a changed task declaration, unlike an older worker's."""
        return self._note.child_calls != b""

    @property
    def count(self) -> int:
        """The number of jobs that have digests."""
        return len(self._note.children or ())

    @property
    def digest_of_all_jobs(self) -> bytes:
        """One digest of all jobs in their order. It is empty in an older worker's record."""
        return self._note.all_children

    @property
    def full_task_names(self) -> list[str] | None:
        """The names of the tasks, or None if they were too long or an older worker omitted them."""
        return self._note.child_tasks

    def digests_with_defaults(self) -> _JobDigests:
        concatenated_digests = b"".join(self._note.children or ())
        return _separate_digests(concatenated_digests, DIGEST_BYTES)

    def digests_as_written(self) -> _JobDigests:
        return _separate_digests(self._note.child_calls, _SHORT_DIGEST_BYTES)

    def fingerprints(self) -> set[bytes]:
        """Return a fingerprint of each job in each form: its two digests, concatenated."""
        fingerprints_with_defaults = self._note.children or ()
        fingerprints_as_written = _split(self._note.child_calls, 2 * _SHORT_DIGEST_BYTES)
        return {*fingerprints_with_defaults, *fingerprints_as_written}


def of_any_job(note: Note) -> set[bytes]:
    """Return the fingerprints of a spawn's jobs. Two spawns share a job if their sets overlap."""
    return RecordedJobs(note).fingerprints()


def _separate_digests(concatenated_digests: bytes, digest_bytes: int) -> _JobDigests:
    """Separate a sequence of digests in which the two kinds alternate."""
    digests = _split(concatenated_digests, digest_bytes)
    return _JobDigests(exact=digests[0::2], ignoring_order=digests[1::2])


def _split(data: bytes, part_bytes: int) -> list[bytes]:
    return [data[start : start + part_bytes] for start in range(0, len(data), part_bytes)]


def _exact_digest(outlines: Sequence[Raw] | JobOutlines) -> bytes:
    """Return the digest of the exact bytes of one job, or of a list of jobs."""
    return digest(_encode(outlines))


def _digest_ignoring_order(job: Sequence[Raw]) -> bytes:
    """Return a digest of a job that ignores the order of the items inside each argument.

    The set {"a", "b"} may be encoded as ["a", "b"] in one process, and as ["b", "a"] in another.
    """
    return digest(_encode(_decode_with_sorted_collections(job)))


def _decode_with_sorted_collections(job: Sequence[Raw]) -> list[_DecodedOutline]:
    """Decode the outline of each task of a job, and sort the collections in its arguments."""
    decoded_outlines: list[_DecodedOutline] = []
    for task_name, queue, keys, arguments in map(_decode_outline, job):
        sorted_arguments = [
            (index_or_keyword, _reencode_sorted_if_possible(value))
            for index_or_keyword, value in arguments
        ]
        decoded_outlines.append((task_name, queue, keys, sorted_arguments))
    return decoded_outlines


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

    jobs: JobOutlines
    digest_of: Callable[[Sequence[Raw]], bytes]
    recorded_digests: list[bytes]


def pair_jobs(jobs_with_defaults: JobOutlines, recorded: RecordedJobs) -> Sequence[int] | None:
    """Return each job's index in the record, or None if more than their order has changed.

    For example, the result is [1, 0] if the two jobs of a group have changed places.
    """
    job_count = len(jobs_with_defaults)
    is_identical = recorded.digest_of_all_jobs == _exact_digest(jobs_with_defaults)
    if is_identical:
        return range(job_count)
    digests = recorded.digests_with_defaults()
    pairs = _pair_by_first_match(
        _Comparison(jobs_with_defaults, _exact_digest, digests.exact),
        _Comparison(jobs_with_defaults, _digest_ignoring_order, digests.ignoring_order),
    )
    are_all_paired = len(pairs) == job_count == recorded.count
    return [pairs[index] for index in range(job_count)] if are_all_paired else None


def pair_recognizable_jobs(
    jobs_with_defaults: JobOutlines, jobs_as_written: JobOutlines, recorded: RecordedJobs
) -> JobPairs:
    """Map each job's index to its index in the record, and omit the jobs that are not in it.

    Both lists describe the same jobs: with and without what `@app.task(…)` adds, such as a queue.

    The jobs as written are compared first. Suppose that a group has `ship(1)` on its default queue
    and `ship(1)` on the explicit queue "fast". If the default becomes "fast", only the way in which
    they are written still distinguishes them.
    """
    as_written = recorded.digests_as_written()
    with_defaults = recorded.digests_with_defaults()
    return _pair_by_first_match(
        _Comparison(jobs_as_written, _exact_digest, as_written.exact),
        _Comparison(jobs_with_defaults, _exact_digest, with_defaults.exact),
        _Comparison(jobs_as_written, _digest_ignoring_order, as_written.ignoring_order),
        _Comparison(jobs_with_defaults, _digest_ignoring_order, with_defaults.ignoring_order),
    )


def _pair_by_first_match(*comparisons: _Comparison) -> JobPairs:
    """Apply the comparisons in order, each to the jobs that the earlier ones have left unpaired."""
    pairs: JobPairs = {}
    for comparison in comparisons:
        if comparison.recorded_digests:  # An older worker's record lacks some kinds of digest.
            pairs |= _pair_remaining_jobs(comparison, earlier_pairs=pairs)
    return pairs


def _pair_remaining_jobs(comparison: _Comparison, *, earlier_pairs: JobPairs) -> JobPairs:
    """Pair each unpaired job with the first unpaired recorded job that has the same digest.

    The result, like `earlier_pairs`, maps a job's index in this run to its index in the record.
    """
    recorded_indexes_by_digest = _indexes_by_digest(
        comparison.recorded_digests, excluded_indexes=set(earlier_pairs.values())
    )
    digest_bytes = len(comparison.recorded_digests[0])  # Recorded digests may be shortened.
    new_pairs: JobPairs = {}
    for index, job in enumerate(comparison.jobs):
        if index in earlier_pairs:
            continue
        job_digest = comparison.digest_of(job)[:digest_bytes]
        if recorded_indexes := recorded_indexes_by_digest.get(job_digest):
            new_pairs[index] = recorded_indexes.popleft()
    return new_pairs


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
    jobs_as_written: JobOutlines, renamings: Sequence[Mapping[str, str]], recorded: RecordedJobs
) -> JobOutlines:
    """Return the jobs under the task names that they had when the spawn was recorded.

    Args:
        renamings: Candidate maps from current task names to former ones. If "shop.ship" has moved
            to the module `mail`, the right one is {"mail.ship": "shop.ship"}.
    """
    recorded_digests = set(recorded.digests_as_written().ignoring_order)
    no_renaming: Mapping[str, str] = {}  # A job whose tasks have not moved matches as it is.
    candidates = [no_renaming, *renamings]
    return [_rename_to_match(job, candidates, recorded_digests) for job in jobs_as_written]


def _rename_to_match(
    job: Sequence[Raw], renamings: Sequence[Mapping[str, str]], recorded_digests: set[bytes]
) -> Sequence[Raw]:
    """Return a job with the first renaming of its tasks that gives it a recorded digest, if any."""
    # The recorded digests ignore the order inside arguments, so they are those of a sorted job.
    sorted_job = _decode_with_sorted_collections(job)
    for renaming in renamings:
        renamed_digest = _exact_digest(_encode_renamed(sorted_job, renaming))
        if renamed_digest[:_SHORT_DIGEST_BYTES] in recorded_digests:
            original_job = map(_decode_outline, job)
            return _encode_renamed(original_job, renaming)
    return job


def _encode_renamed(outlines: Iterable[_DecodedOutline], renaming: Mapping[str, str]) -> list[Raw]:
    """Encode outlines, and replace each task name that is a key of `renaming` with its value."""
    return [
        Raw(_encode((renaming.get(task_name, task_name), queue, keys, arguments)))
        for task_name, queue, keys, arguments in outlines
    ]
