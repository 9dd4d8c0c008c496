"""The part of `raftq queue show` that lists the limits and the largest backlogs of a queue."""

import shlex
import sys
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftq.cli import output
from raftq.cli.output import terminal, times
from raftq.cli.output.settings_text import rate_text
from raftq.client import Backlog, KeyLimit, LimitUse, Override, QueueLimits, QueueStatus

_NAMES_SHOWN_MAX: Final = 5


class _Item(NamedTuple):
    text: str
    filters: Sequence[str] = ()
    """The options of each `raftq task list` command that lists some of its tasks."""


def print_limits(status: QueueStatus, held: QueueLimits | None) -> None:
    """Print the sections that are not empty. `held` is None if the nodes do not report it."""
    limits = list(_own_limit(status))
    if held is None:
        _print_section("limits", limits, status.queue)
        return
    limits += map(_limit_key, held.limits)
    limits += _omitted(held.limit_count - len(held.limits), "more limit key")
    _print_section("limits", limits, status.queue)
    overrides = [*map(_override, held.overrides)]
    _print_section("overrides (`raftq limit override`)", overrides, status.queue)
    backlogs = [*map(_backlog, held.backlogs)]
    backlogs += _omitted(held.backlog_count - len(held.backlogs), "more fair key")
    _print_section("largest backlogs", backlogs, status.queue)


def _print_section(heading: str, items: Sequence[_Item], queue: str) -> None:
    lines, width = [f"\n{heading}"], terminal.width_of(sys.stdout)
    for text, filters in items:
        folded = terminal.fold(output.safe(text), width and width - 2, "  ")
        lines += [f"  {line}" for line in folded]
        for options in filters:  # A command is never wrapped, so that it can be copied.
            command = output.safe(f"raftq task list -q {queue} -s ready,blocked {options}")
            lines.append(f"    {terminal.paint(command, 'dim', sys.stdout)}")
    if items:
        print("\n".join(lines))


def _omitted(count: int, noun: str) -> list[_Item]:
    return [_Item(f"and {output.counted(count, noun)}")] if count > 0 else []


def _use(limit: KeyLimit, leased: int) -> str:
    of_limit = "" if limit.concurrency is None else f" of {limit.concurrency:,}"
    rate = "" if limit.rate is None else f", rate {rate_text(limit.rate)}"
    return f"{leased:,}{of_limit} leased{rate}"


def _reservation(use: LimitUse | Override) -> str:
    if use.reserved_until_ms is None:
        return ""
    return f", 1 reserved for up to {times.span(max(use.reserved_until_ms - times.now_ms(), 0))}"


def _own_limit(status: QueueStatus) -> Iterator[_Item]:
    limit = KeyLimit(status.settings.concurrency, status.settings.rate)
    if limit != KeyLimit():
        use = _use(limit, status.counts["leased"])
        yield _Item(f"the whole queue: {use}; {status.counts['ready']:,} ready")


def _limit_key(use: LimitUse) -> _Item:
    parts = [_use(use.limit, use.leased) + _reservation(use)]
    if concurrency := use.per_fair_key.concurrency:
        parts.append(f"concurrency {concurrency:,} per fair key")
    if rate := use.per_fair_key.rate:
        parts.append(f"rate {rate_text(rate)} per fair key")
    text = f"limit key {use.key}: {', '.join(parts)}; {use.parked:,} parked"
    if use.oldest_parked_at_ms is not None:
        text += f", the oldest for {times.span(times.now_ms() - use.oldest_parked_at_ms)}"
    if len(use.names) > _NAMES_SHOWN_MAX:
        text += f"; {len(use.names):,} tasks declare it, which --json lists"
    # A call that is bound by its name has no limit key. A key that is not the name of its task may
    # also be passed to the calls of other tasks.
    filters = [f"--name {shlex.quote(name)}" for name in use.names[:_NAMES_SHOWN_MAX]]
    if use.key not in use.names:
        filters.append(f"--limit-key {shlex.quote(use.key)}")
    return _Item(text, filters)


def _override(override: Override) -> _Item:
    subject, options = override.name, f"--name {shlex.quote(override.name)}"
    if override.fair_key is not None:
        subject += f" for fair key {override.fair_key}"
        options += f" --fair-key {shlex.quote(override.fair_key)}"
    use = _use(override.limit, override.leased) + _reservation(override)
    return _Item(f"{subject}: {use}; {override.parked:,} parked", [options])


def _backlog(backlog: Backlog) -> _Item:
    counts = f"{backlog.parked:,} parked, {backlog.ready:,} ready"
    if backlog.fair_key is None:  # No filter selects these tasks.
        return _Item(f"without a fair key: {counts}")
    options = f"--fair-key {shlex.quote(backlog.fair_key)}"
    return _Item(f"fair key {backlog.fair_key}: {counts}", [options])
