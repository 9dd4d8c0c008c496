"""Finds the tasks whose run time has risen sharply, from the histograms of the last two hours.

A fixed pair of windows would need an old history and a steady throughput: the attempts of a task
that became slow are few, and vanish among the earlier ones. Instead, the latest attempts define
what is slow, and the minute in which the share of slow attempts changed most is the start.
Lists of minutes begin with the newest, and `change` is the number of minutes since that start. An
attempt is slow if its histogram bucket is at least `slow_bucket`.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, takewhile
from math import sqrt
from typing import Final, NamedTuple

from raftq.presentation.histograms import bucket_of, percentiles
from raftq.protocol.limits import HOUR_MS, MINUTE_MS, SECOND_MS

LOOKBACK_MS: Final = 2 * HOUR_MS
STOPPED_MS: Final = 15 * MINUTE_MS
"""A task without an attempt for this long is not reported."""
_LATEST_MS_MIN: Final = 30 * SECOND_MS
_LATEST_ATTEMPTS_MIN: Final = 10
_USUAL_ATTEMPTS_MIN: Final = 20
_FACTOR_MIN: Final = 4
_INCREASE_MS_MIN: Final = 200
_SLOW_FRACTION: Final = 3
"""An attempt is slow if it takes at least a third of the latest median."""
_USUAL_SLOW_SHARE_MAX: Final = 0.2
_LATEST_SLOW_SHARE_MIN: Final = 0.75
_Z_SCORE_MIN: Final = 5.0
_BURST_FACTOR: Final = 5
"""The slow attempts must outnumber an earlier slow minute's by this factor, and vice versa."""
_LATER_ATTEMPTS_MIN: Final = 5
_OVERLAP_MS: Final = 10 * SECOND_MS
"""An attempt that may have started this long before the end of a minute counts as a later one."""


class Minute(NamedTuple):
    at_ms: int
    times: dict[int, int]


class Slowdown(NamedTuple):
    """The median run times before and after the start of a slowdown."""

    usual_ms: int
    latest_ms: int
    began_at_ms: int


def find_slowdown(newest_first: Iterator[Minute], now_ms: int) -> Slowdown | None:
    """Return a task's slowdown, if most of its latest attempts are slow, unlike earlier ones."""
    latest = _read_latest(newest_first, now_ms)
    if latest is None:
        return None
    latest_minutes, latest_times = latest
    latest_ms = _median(latest_times)
    has_stopped = latest_minutes[0].at_ms < now_ms - STOPPED_MS
    if latest_ms < _INCREASE_MS_MIN or has_stopped:
        return None
    slow_bucket = bucket_of(latest_ms // _SLOW_FRACTION)
    if _slow_count(latest_times, slow_bucket) < _LATEST_SLOW_SHARE_MIN * latest_times.total():
        return None

    minutes = [*latest_minutes, *newest_first]  # Earlier minutes are read only for a slow task.
    change = _slow_minutes(minutes, len(latest_minutes), slow_bucket)
    if change is None:  # Otherwise, `minutes[:change]` are slow and `minutes[change:]` are older.
        return None
    if _is_burst(minutes, change, slow_bucket) or _is_tail(minutes, change, slow_bucket):
        return None  # One batch, or the long attempts of a mixed load, can look like a slowdown.

    usual_ms = _usual_median(minutes, change, slow_bucket)
    if usual_ms is None:
        return None
    if latest_ms < max(_FACTOR_MIN * usual_ms, usual_ms + _INCREASE_MS_MIN):
        return None
    oldest_slow_minute = minutes[change - 1]
    return Slowdown(usual_ms, latest_ms, began_at_ms=oldest_slow_minute.at_ms)


def _read_latest(
    newest_first: Iterator[Minute], now_ms: int
) -> tuple[list[Minute], Counter[int]] | None:
    """Consume minutes until they cover enough attempts and time to define what is slow.

    Return them with their combined histogram, or None if the minutes run out first.
    """
    minutes: list[Minute] = []
    times = Counter[int]()
    for minute in newest_first:
        minutes.append(minute)
        times.update(minute.times)
        if times.total() >= _LATEST_ATTEMPTS_MIN and minute.at_ms <= now_ms - _LATEST_MS_MIN:
            return minutes, times
    return None


def _usual_median(minutes: Sequence[Minute], change: int, slow_bucket: int) -> int | None:
    """Return the median run time before the change, or None if attempts were few or often slow."""
    # The slowdown may have started during `minutes[change]`, so omit its slow attempts.
    usual = Counter({key: n for key, n in minutes[change].times.items() if key < slow_bucket})
    for minute in minutes[change + 1 :]:
        usual.update(minute.times)
    is_usually_quick = _slow_count(usual, slow_bucket) <= _USUAL_SLOW_SHARE_MAX * usual.total()
    if usual.total() < _USUAL_ATTEMPTS_MIN or not is_usually_quick:
        return None
    return _median(usual)


def _slow_minutes(minutes: Sequence[Minute], count_min: int, slow_bucket: int) -> int | None:
    """Return how many of the newest minutes follow the change, or None if it may be chance.

    Try each split into newer and older minutes, and pick the one where a two-proportion z-test
    shows the clearest rise in the share of slow attempts. `totals` and `slow` are running sums.
    """
    totals = list(accumulate(sum(minute.times.values()) for minute in minutes))
    slow = list(accumulate(_slow_count(minute.times, slow_bucket) for minute in minutes))
    share = slow[-1] / totals[-1]

    def z_score(count: int) -> float:
        after, before = totals[count - 1], totals[-1] - totals[count - 1]
        rise = slow[count - 1] / after - (slow[-1] - slow[count - 1]) / before
        return rise / sqrt(share * (1 - share) * (1 / after + 1 / before)) if rise > 0 else 0

    best = max(range(count_min, len(minutes)), key=z_score, default=None)
    return best if best is not None and z_score(best) >= _Z_SCORE_MIN else None


def _is_burst(minutes: Sequence[Minute], change: int, slow_bucket: int) -> bool:
    """Return whether the apparent slowdown may be only a batch of slow or of quick attempts.

    The z-test assumes independent attempts, but those of a batch or a fan-out are slow together. A
    burst is the number of a minute's slow (or quick) attempts, if they are its majority. The
    current slow streak must far exceed any earlier slow burst, and the earlier quick attempts any
    later quick burst.
    """
    slow = [_slow_count(minute.times, slow_bucket) for minute in minutes]
    quick = [sum(minute.times.values()) - n for minute, n in zip(minutes, slow, strict=True)]
    slow_bursts = [n if n > others else 0 for n, others in zip(slow, quick, strict=True)]
    quick_bursts = [n if n > others else 0 for n, others in zip(quick, slow, strict=True)]
    slow_streak = sum(takewhile(bool, slow_bursts[:change]))  # It ends at a minute without a burst.
    quick_before = sum(quick[change:])
    # The two minutes around the change are skipped, as they can have attempts of both sides.
    slow_burst_before = max(slow_bursts[change + 1 :], default=0)
    quick_burst_after = max(quick_bursts[: change - 1], default=0)
    has_too_few_slow = slow_streak < _BURST_FACTOR * slow_burst_before
    has_too_few_quick = quick_before < _BURST_FACTOR * quick_burst_after
    return has_too_few_slow or has_too_few_quick


def _is_tail(minutes: Sequence[Minute], change: int, slow_bucket: int) -> bool:
    """Return whether the slow attempts began together with the quick ones.

    Attempts are counted when they end. If calls of 1 second and of 5 minutes start together, the
    long calls appear last and look like a slowdown. In a real one, slow attempts also start later.
    """
    quick_until_ms = minutes[change].at_ms + MINUTE_MS - _OVERLAP_MS  # The last quick minute ends.
    began_later = 0
    for at_ms, times in minutes[:change]:
        # An attempt that ended at `at_ms` and ran this long began before `quick_until_ms`.
        began_earlier = _slow_count(times, max(slow_bucket, bucket_of(at_ms - quick_until_ms)))
        began_later += _slow_count(times, slow_bucket) - began_earlier
    return began_later < _LATER_ATTEMPTS_MIN


def _slow_count(times: Mapping[int, int], slow_bucket: int) -> int:
    return sum([count for bucket, count in times.items() if bucket >= slow_bucket])


def _median(times: Counter[int]) -> int:
    values = percentiles(times)
    return 0 if values is None else values.p50
