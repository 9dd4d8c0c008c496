"""Digests of the jobs that a spawn starts, and the matching of jobs with recorded digests.

An *outline* is the encoded name, queue, keys and arguments of one child task. A job has one for
each task of its workflow, in two forms:

- `planned` describes the tasks exactly.
- `calls` omits what their declarations add, so it survives a new queue or a new default.

Each form has two digests: one of the exact bytes, and one that ignores the order inside arguments,
because a set is encoded as a list whose order differs between processes.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias, cast

import msgspec
from msgspec import Raw

from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.step_digests import DIGEST_BYTES, digest

JobOutlines: TypeAlias = Sequence[Sequence[Raw]]
"""For each job of a spawn, the outlines of its tasks."""
_CALL_BYTES: Final = 5
"""The size of a digest in `Note.child_calls`. The note of the largest group then has 28 kB."""
_Digest: TypeAlias = Callable[[Sequence[Raw]], bytes]
_Call: TypeAlias = tuple[str, str, Any, list[Any]]
_encode: Final = msgspec.msgpack.Encoder().encode
_outline_decoder: Final = msgspec.msgpack.Decoder(tuple[str, str, Any, list[tuple[Any, Raw]]])


def of_job(outlines: Sequence[Raw]) -> bytes:
    """Return the digests by which a replay recognizes one job, as an item of `Note.children`.

    The first covers the exact bytes. The second still matches if a set in the arguments is encoded
    in another order.
    """
    return of_outlines(outlines) + _unordered_digest(outlines)


def of_calls(jobs: JobOutlines) -> bytes:
    """Return `Note.child_calls`, by which a replay recognizes jobs after a changed declaration.

    Each job contributes a shortened digest of its exact bytes, and one that ignores the order
    inside its arguments.

    Args:
        jobs: The outlines without what the tasks' declarations add, such as a default queue.
    """
    return b"".join(
        of_outlines(outlines)[:_CALL_BYTES] + _unordered_digest(outlines)[:_CALL_BYTES]
        for outlines in jobs
    )


def of_outlines(outlines: Sequence[Raw | Sequence[Raw]]) -> bytes:
    """Return the digest of the exact bytes of some outlines."""
    return digest(_encode(outlines))


def _unordered_digest(outlines: Sequence[Raw]) -> bytes:
    """Return a digest of outlines that ignores the order of the items inside each argument.

    The set {"a", "b"} may be encoded as ["a", "b"] in one process, and as ["b", "a"] in another.
    """
    return digest(_encode(_unordered_calls(outlines)))


def _unordered_calls(outlines: Sequence[Raw]) -> list[_Call]:
    """Decode outlines, and sort the collections in their arguments."""
    return [
        (name, queue, keys, [(place, _unordered_argument(value)) for place, value in arguments])
        for name, queue, keys, arguments in map(_outline_decoder.decode, outlines)
    ]


def _unordered_argument(stored: Raw) -> bytes:
    """Encode an argument again with its collections sorted, or as it is if that is impossible."""
    try:
        return _sorted_encoding(msgspec.msgpack.decode(stored))
    except msgspec.DecodeError, TypeError, RecursionError:
        return bytes(stored)  # For example, the keys of a map are maps.


def _sorted_encoding(value: object) -> bytes:
    """Encode a value with all nested collections sorted, so that their order has no effect."""
    if isinstance(value, dict):
        items = cast("dict[object, object]", value).items()
        value = sorted([_sorted_encoding(key) + _sorted_encoding(item) for key, item in items])
    elif isinstance(value, list | tuple):
        value = sorted(map(_sorted_encoding, cast("Sequence[object]", value)))
    return _encode(value)


def pair_jobs(planned: JobOutlines, note: Note) -> Sequence[int] | None:
    """Return the index of the recorded job for each planned one, or None unless all match.

    For example, the result is [1, 0] if the two jobs of a group have changed places.
    """
    if note.all_children == of_outlines(planned):  # The same jobs, in the same order.
        return range(len(planned))
    pairs = find_jobs(planned, calls=(), note=note)  # Without `calls`, no changed job matches.
    are_all_paired = len(pairs) == len(planned) == len(note.children or ())
    return [pairs[index] for index in sorted(pairs)] if are_all_paired else None


def find_jobs(planned: JobOutlines, calls: JobOutlines, note: Note) -> dict[int, int]:
    """Map the index of each job of a spawn to that of its recorded job, if it has one.

    Four passes each pair some of the remaining jobs. Exact matches take precedence over those that
    ignore the order inside arguments.

    `calls` is tried before `planned`. Suppose that a group has the same job twice, once on its
    task's default queue and once with the explicit queue "fast". If the default becomes "fast",
    `planned` would pair the first job with the record of the second.

    Args:
        planned: The jobs, described exactly.
        calls: The same jobs without what their tasks' declarations add, or () to skip that form.
        note: The note of the recorded spawn, with the digests of both forms.
    """
    exact_calls, unordered_calls = _exact_and_unordered(note.child_calls, _CALL_BYTES)
    exact_plans, unordered_plans = _exact_and_unordered(b"".join(note.children or ()), DIGEST_BYTES)
    pairs: dict[int, int] = {}
    _pair_remaining(pairs, calls, of_outlines, exact_calls)
    _pair_remaining(pairs, planned, of_outlines, exact_plans)
    _pair_remaining(pairs, calls, _unordered_digest, unordered_calls)
    _pair_remaining(pairs, planned, _unordered_digest, unordered_plans)
    return pairs


def _pair_remaining(
    pairs: dict[int, int], jobs: JobOutlines, digest_of: _Digest, recorded: list[bytes]
) -> None:
    """Pair each unpaired job with the first unpaired recorded job that has the same digest.

    Args:
        pairs: Maps job indexes to recorded indexes. The new pairs are added to it.
        digest_of: Computes a job's digest in the way in which those in `recorded` were computed.
    """
    if not recorded:
        return
    paired = set(pairs.values())
    unpaired: defaultdict[bytes, deque[int]] = defaultdict(deque)
    for recorded_index, recorded_digest in enumerate(recorded):
        if recorded_index not in paired:
            unpaired[recorded_digest].append(recorded_index)
    digest_bytes = len(recorded[0])  # Recorded digests may be shortened.
    for index, outlines in enumerate(jobs):
        if index not in pairs:
            job_digest = digest_of(outlines)[:digest_bytes]
            if matches := unpaired[job_digest]:
                pairs[index] = matches.popleft()


def with_recorded_names(
    calls: JobOutlines, renamings: Sequence[Mapping[str, str]], note: Note
) -> JobOutlines:
    """Return the jobs under the task names that they had when the spawn was recorded.

    If "shop.ship" has since moved to "mail.ship", its job matches a recorded digest only under the
    old name. Each job gets the first renaming that makes it match, or else stays as it is.

    Args:
        renamings: Candidate maps from current task names to former ones, such as
            {"mail.ship": "shop.ship"}.
    """
    _, unordered_digests = _exact_and_unordered(note.child_calls, _CALL_BYTES)
    recorded = set(unordered_digests)
    candidates: list[Mapping[str, str]] = [{}, *renamings]  # A job may match as it is.

    def as_recorded(outlines: Sequence[Raw]) -> Sequence[Raw]:
        # Compare with sorted arguments, but return the arguments as they are.
        unordered = _unordered_calls(outlines)
        for renaming in candidates:
            renamed_digest = of_outlines(_renamed(unordered, renaming))[:_CALL_BYTES]
            if renamed_digest in recorded:
                return _renamed(map(_outline_decoder.decode, outlines), renaming)
        return outlines

    return [as_recorded(outlines) for outlines in calls]


def _renamed(calls: Iterable[_Call], renaming: Mapping[str, str]) -> list[Raw]:
    """Encode calls as outlines, with the task names that `renaming` maps theirs to."""
    return [Raw(_encode((renaming.get(name, name), *rest))) for name, *rest in calls]


def _exact_and_unordered(digests: bytes, size: int) -> tuple[list[bytes], list[bytes]]:
    """Separate concatenated digests, in which each job's exact one precedes its unordered one."""
    separated = _split(digests, size)
    return separated[0::2], separated[1::2]


def _split(digests: bytes, size: int) -> list[bytes]:
    return [digests[start : start + size] for start in range(0, len(digests), size)]


def of_any_job(note: Note) -> set[bytes]:
    """Return all digests of a spawn's jobs, to find out whether two spawns share a child.

    They do if their sets overlap. The digests in `child_calls` still match if the child's
    declaration has changed in between, for example to another queue.
    """
    call_digests = _split(note.child_calls, 2 * _CALL_BYTES)  # Each job has two digests.
    return {*(note.children or ()), *call_digests}


def task_names(outlines: Iterable[Raw]) -> tuple[str, ...]:
    """Return the task name in each outline, which is its first field."""
    return tuple(_outline_decoder.decode(outline)[0] for outline in outlines)
