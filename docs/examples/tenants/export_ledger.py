"""The record of all attempts, and the measurements that show whether the limits held."""

import json
import math
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple


class Entry(NamedTuple):
    tenant: str
    attempt: int
    token: int
    """The fencing token, which gives the order of the leases."""
    leased_at_ms: int
    """The cluster's time of the lease."""
    started_at: float
    ended_at: float
    """Both are from the monotonic clock, which the processes of one machine share."""


class Check(NamedTuple):
    name: str
    measured: int
    allowed: int

    @property
    def has_passed(self) -> bool:
        return self.measured <= self.allowed


def append(path: Path, entry: Entry) -> None:
    with path.open("a") as file:  # A short line is one write, so processes do not mix theirs.
        file.write(json.dumps(entry) + "\n")


def read(path: Path) -> list[Entry]:
    *lines, _incomplete = path.read_text().split("\n")
    return [Entry(*json.loads(line)) for line in lines]


def peak_concurrency(entries: Sequence[Entry]) -> int:
    """Return the most attempts that ran at once. Each one runs within its lease."""
    changes = [(x.started_at, 1) for x in entries] + [(x.ended_at, -1) for x in entries]
    return max(accumulate(change for _, change in sorted(changes)), default=0)


def peak_burst(entries: Sequence[Entry], per_second: int) -> int:
    """Return the most leases by which any period exceeded a steady rate, rounded up.

    Times are whole milliseconds, so a period may be up to one millisecond longer than it appears.
    """
    peak = excess = previous_ms = 0  # The excess is in thousandths of a lease.
    for at_ms in sorted(entry.leased_at_ms for entry in entries):
        excess = max(excess - (at_ms - previous_ms) * per_second, 0) + 1_000
        peak, previous_ms = max(peak, excess), at_ms
    return math.ceil((peak - per_second) / 1_000)


def turns_ahead(entries: Sequence[Entry], noisy: str) -> int:
    """Return how many tasks of the noisy tenant were leased before every other had its first."""
    first_tokens: dict[str, int] = {}
    for entry in sorted(entries, key=lambda x: x.token):
        if entry.attempt == 1:  # A retry has had its turn before.
            first_tokens.setdefault(entry.tenant, entry.token)
    last = max(first_tokens.values(), default=0)
    return sum(entry.tenant == noisy and entry.token < last for entry in entries)


def checks(entries: Sequence[Entry], tenants: Sequence[str], noisy: str) -> list[Check]:
    """Compare a ledger with the limits that `export` declares."""
    by_tenant: defaultdict[str, list[Entry]] = defaultdict(list)
    for entry in entries:
        by_tenant[entry.tenant].append(entry)
    own = by_tenant.values()
    return [
        Check("running at once, in total", peak_concurrency(entries), 20),
        Check("running at once, for one tenant", max(map(peak_concurrency, own), default=0), 2),
        Check("burst above 200/s, in total", peak_burst(entries, 200), 10),
        Check("burst above 10/s, for one tenant", max([0, *(peak_burst(x, 10) for x in own)]), 1),
        Check("noisy tasks ahead of another tenant", turns_ahead(entries, noisy), 5),
        Check("tenants that were not served", len({*tenants, noisy} - by_tenant.keys()), 0),
    ]
