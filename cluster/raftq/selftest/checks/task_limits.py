"""Checks that no lease exceeds a limit key, a limit for each fair key or an override.

A call that opts out must also never be parked, unless its task has had an override.

The input is the log: the commands that changed limits, and the state transitions of the tasks.
Their order within one entry is unknown. The leases of an entry that changes a limit are therefore
counted but not checked, and a declaration may or may not cover the calls that its entry creates.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import NamedTuple, TypeAlias

from raftq.protocol.commands import SetLimit
from raftq.protocol.fields import TaskState
from raftq.protocol.options import KeyLimit, Rate
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    SetOverride,
    WithdrawLimit,
    not_raised,
)
from raftq.selftest.checks.task_model import Move
from raftq.selftest.checks.violations import Violation

LimitCommand: TypeAlias = SetLimit | DeclareLimit | WithdrawLimit | SetOverride


class LimitedCall(NamedTuple):
    queue: str
    name: str
    limit_key: str | None
    fair_key: str | None
    is_released: bool = False
    """Whether a released client makes the call, so that having no key opts out of a declaration."""


class LogEntry(NamedTuple):
    wall_at_ms: int
    limit_changes: list[LimitCommand]


class _Subject(NamedTuple):
    """The calls that share one limit."""

    gate: str | tuple[str, str]
    """A limit key, or the queue and name of an override."""
    fair_key: str | None = None
    """None for all calls together, and empty for those without a fair key."""


@dataclass(frozen=True, slots=True)
class _Declaration:
    """The limit key of the keyless calls that were created between two log indexes."""

    key: str
    after: int
    before: float = inf


class _Rules:
    """The limits that certainly apply."""

    def __init__(self) -> None:
        self._limits: dict[_Subject, KeyLimit] = {}
        self._per_fair_key: dict[str, KeyLimit] = {}
        self._declared: dict[tuple[str, str], _Declaration] = {}
        self.ever_overridden: set[tuple[str, str]] = set()
        self.ever_declared: set[tuple[str, str]] = set()
        """The declaration of a removed limit lasts until its parked tasks have started."""

    def apply(self, command: LimitCommand, index: int) -> None:
        match command:
            case SetLimit(key, limit) if limit == NO_LIMIT:
                self._limits.pop(_Subject(key), None)
                self._per_fair_key.pop(key, None)
                self._declared = {name: x for name, x in self._declared.items() if x.key != key}
            case SetLimit(key, limit):
                self._limits[_Subject(key)] = limit
            case DeclareLimit():
                self._declare(command, index)
            case WithdrawLimit(tasks):
                for name in [(task.queue, task.name) for task in tasks]:
                    if (old := self._declared.get(name)) is not None:
                        self._declared[name] = replace(old, before=min(old.before, index))
            case SetOverride(queue, name, limit, fair_key):
                self._limits[_Subject((queue, name), fair_key)] = limit
                self.ever_overridden.add((queue, name))

    def is_declared(self, call: LimitedCall) -> bool:
        """Return whether a call's name has a declaration, even a withdrawn one."""
        return (call.queue, call.name) in self._declared

    def _declare(self, command: DeclareLimit, index: int) -> None:
        after = index if _Subject(command.key) in self._limits else 0
        self._limits[_Subject(command.key)] = command.limit
        self._per_fair_key[command.key] = command.per_fair_key
        for task in command.tasks:
            old = self._declared.get((task.queue, task.name))
            covered_after = after if old is None else min(after, old.after)
            self._declared[task.queue, task.name] = _Declaration(command.key, covered_after)
            self.ever_declared.add((task.queue, task.name))

    def of(self, call: LimitedCall, created_index: int) -> dict[_Subject, KeyLimit]:
        """Return everything that a call counts towards, with the limit that applies to it."""
        name, tenant, key = (call.queue, call.name), call.fair_key or "", call.limit_key
        declared = self._declared.get(name)
        if key is None and declared and declared.after < created_index < declared.before:
            key = declared.key
        subjects = [_Subject(name), _Subject(name, tenant), *([_Subject(key)] if key else [])]
        limits = {subject: self._limits.get(subject, NO_LIMIT) for subject in subjects}
        if key is not None:
            override, usual = limits[_Subject(name, tenant)], self._per_fair_key.get(key, NO_LIMIT)
            limits[_Subject(key, tenant)] = not_raised(usual, override)
        return limits


def check_limits(
    moves: Iterable[Move], entries: Mapping[int, LogEntry], calls: Mapping[bytes, LimitedCall]
) -> Iterator[Violation]:
    """Check every lease of `calls`. Rates are measured from the last change of any limit."""
    rules, changed_index = _Rules(), 0
    changes = [(index, x) for index in sorted(entries) for x in entries[index].limit_changes]
    changes.reverse()
    created: dict[bytes, int] = {}
    calls, uncertain = dict(calls), set[bytes]()
    leased: dict[bytes, None] = {}
    starts_ms: dict[_Subject, list[int]] = {}
    for move in moves:
        while changes and changes[-1][0] <= move.index:
            changed_index, command = changes.pop()
            rules.apply(command, changed_index)
            starts_ms.clear()
        if move.task_id not in calls:
            continue
        if move.task_id not in created:
            created[move.task_id], call = move.index, calls[move.task_id]
            if call.is_released and (call.queue, call.name) in rules.ever_declared:
                calls[move.task_id] = call._replace(limit_key=UNLIMITED_KEY)
                if move.index == changed_index or not rules.is_declared(call):
                    uncertain.add(move.task_id)
        if move.state is TaskState.BLOCKED and move.task_id not in uncertain:
            yield from _check_parking(move, calls[move.task_id], rules)
        leased.pop(move.task_id, None)
        if move.state is not TaskState.LEASED:
            continue
        leased[move.task_id] = None
        if move.index == changed_index:
            continue
        running = [rules.of(calls[task_id], created[task_id]) for task_id in leased]
        for subject, limit in running[-1].items():
            count = sum(each.get(subject, NO_LIMIT).concurrency is not None for each in running)
            if limit.concurrency is not None and count > limit.concurrency:
                yield _violation("over-limit", move, subject, f"{count} run, with {limit}")
            if limit.rate is not None:
                times_ms = starts_ms.setdefault(subject, [])
                times_ms.append(entries[move.index].wall_at_ms)
                if _exceeds(limit.rate, times_ms):
                    yield _violation("over-rate", move, subject, f"{limit} at {times_ms[-8:]}")


def _check_parking(move: Move, call: LimitedCall, rules: _Rules) -> Iterator[Violation]:
    if call.limit_key == UNLIMITED_KEY and (call.queue, call.name) not in rules.ever_overridden:
        text = f"entry {move.index} parked task {move.task_id.hex()}, which opts out of its limit"
        yield Violation("opt-out-parked", text)


def _exceeds(rate: Rate, times_ms: list[int]) -> bool:
    """Return whether an interval that ends with the last start has more than a bucket allows."""
    return any(
        count > rate.burst + (rate.count * (times_ms[-1] - since_ms + 1) - 1) // rate.per_ms
        for count, since_ms in enumerate(reversed(times_ms), start=1)
    )


def _violation(rule: str, move: Move, subject: _Subject, text: str) -> Violation:
    what = f"entry {move.index} leased task {move.task_id.hex()} beyond the limit of {subject.gate}"
    tenant = "" if subject.fair_key is None else f" for the fair key {subject.fair_key!r}"
    return Violation(rule, f"{what}{tenant}: {text}")
