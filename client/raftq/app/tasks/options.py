"""The options of `@app.task(…)` and `task.options(…)`, whose docstrings describe them.

The rules about which options can be combined, with each other or with a route, are also here.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from string import Formatter
from typing import Any, Final, Literal, TypeAlias, cast

import msgspec

from raftq.app.serialization.serializer import Serializer
from raftq.app.tasks.retry_rules import Exceptions
from raftq.client.arguments.error_messages import (
    checked_name,
    describe_invalid_value,
    one_spelling,
    reject_unknown_options,
)
from raftq.client.arguments.ids import AnyId, task_ids
from raftq.client.arguments.iterables import strings
from raftq.client.arguments.rates import RateText, rate_of
from raftq.client.arguments.task_options import (
    DEBOUNCE_OPTIONS,
    TASK_KEYWORDS,
    CommonKeywords,
    DebounceTimes,
    above_zero,
    check_expiry,
    debounce_times,
    given_options,
    positive_ms,
    read_option,
    task_options,
)
from raftq.client.arguments.times import Duration, Moment, in_words, milliseconds, timestamp_ms
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import BINDING_PATTERN
from raftq.protocol.options import KeyLimit
from raftq.protocol.options import TaskOptions as WireOptions
from raftq.protocol.task_limits import NO_LIMIT
from raftq.protocol.vocabulary import PATTERN_WORDS

KeyOption: TypeAlias = str | Callable[..., str | None] | None
"""A format string over the arguments, or a function of them that returns the key or None."""
KeyRule: TypeAlias = str | Callable[..., object]
ExecutionKind: TypeAlias = Literal["async", "thread", "process"]
"""Where a task's function runs: on the worker's event loop, in a thread or in a child process."""
Execution: TypeAlias = Literal["auto", "async", "thread", "process"]


def is_constant(key: object) -> bool:
    return isinstance(key, str) and "{" not in key and "}" not in key


def parameters_in(template: str) -> list[str]:
    fields = [field for _, field, _, _ in Formatter().parse(template) if field is not None]
    return [field.replace("[", ".").partition(".")[0] for field in fields]


def _key_rule(option: str, rule: object) -> KeyRule:
    if not (isinstance(rule, str) or callable(rule)):
        raise InvalidRequest(f"{option} is {rule!r}; it must be a string or a function")
    return rule


@dataclass(frozen=True, slots=True)
class Debouncing:
    """The validated debounce options of a task, or of one call."""

    options: Mapping[str, Any]
    """The options as they were given, which `task.options(…)` overrides one by one."""
    times: DebounceTimes
    rule: KeyRule | None
    """None selects `Arguments.debounce_key`."""

    @classmethod
    def of(cls, options: Mapping[str, Any], others: Sequence[str]) -> Debouncing:
        """Validate the options, given the names of the task's others, or raise InvalidRequest."""
        times = debounce_times({**dict.fromkeys(others, True), **options})
        key = options.get("debounce_key")
        if is_constant(key) and not 0 < len(str(key)) <= limits.DEBOUNCE_KEY_CHARACTERS_MAX:
            raise InvalidRequest(
                f"debounce_key has {len(str(key))} characters; expected 1 to "
                f"{limits.DEBOUNCE_KEY_CHARACTERS_MAX}"
            )
        return cls(options, times, None if key is None else _key_rule("debounce_key", key))


class PolicyOptions(CommonKeywords, total=False):
    """The options that both `@app.task(…)` and `task.options(…)` accept."""

    queue: str
    timeout: Duration | None
    unique_key: KeyOption
    order_key: KeyOption
    limit_key: KeyOption
    fair_key: KeyOption
    debounce_key: KeyOption
    confirm_within: Duration
    spread: bool


class DeclarationOptions(PolicyOptions, total=False):
    """The options of `@app.task(…)`."""

    name: str
    on: str | Sequence[str]
    execution: Execution
    concurrency: int
    rate: RateText
    concurrency_per_key: int
    rate_per_key: RateText
    retry_for: Exceptions
    fail_on: Exceptions
    serializer: Serializer
    injected: Sequence[str]
    consumed: Sequence[str]
    keep_logs: bool
    check_queue: str


class CallOptions(PolicyOptions, total=False):
    """The options of `task.options(…)`."""

    id: AnyId | None
    headers: Mapping[str, str]
    not_before: Moment | None
    at: Moment | None
    expires_at: Moment
    depends_on: AnyId | Sequence[AnyId]


_KEYS: Final = {
    name for name, kind in PolicyOptions.__annotations__.items() if kind is KeyOption
} - DEBOUNCE_OPTIONS
_ALIASES: Final = {"attempts_max": "max_attempts", "crashes_max": "max_crashes"}
"""Maps the released spelling of an option to its documented one."""
TASK_OPTIONS: Final = frozenset(DeclarationOptions.__annotations__) - _ALIASES.keys()
CALL_OPTIONS: Final = frozenset(CallOptions.__annotations__) - _ALIASES.keys()
Route: TypeAlias = Literal["chain", "schedule", "listener"]
_SINGLE_CALL_OPTIONS: Final = {"id", "delay", "not_before", "expires_at", "depends_on"}
_NOT_DEBOUNCED: Final[Mapping[Route, str]] = {
    "chain": "task {!r} is debounced, so it cannot be part of a chain; let another task enqueue "
    "it, for example with current().follow_up",
    "schedule": "a debounced task cannot be scheduled; schedule another task that enqueues it",
    "listener": "a listener cannot be debounced; let it enqueue a debounced task",
}


class Chained(msgspec.Struct, frozen=True):
    """What a workflow adds to one of its tasks."""

    parents: Sequence[bytes] = ()
    takes: int | None = None
    """How many parent results the task receives. See `envelope.Extras`."""

    @property
    def skipped(self) -> int:
        """The number of leading arguments that parent results fill in later."""
        return 0 if self.takes is None else 1


@dataclass(frozen=True, slots=True)
class Policy:
    """The validated options of a task, or of one call."""

    queue: str = "default"
    priority: int = limits.PRIORITY_DEFAULT
    attempts_max: int = 0
    delay_ms: int = 0
    timeout_ms: int | None = None
    not_before_ms: int = 0
    forwarded: Mapping[str, Any] = field(default_factory=dict[str, Any])
    keys: Mapping[str, KeyRule] = field(default_factory=dict[str, KeyRule])
    """The keys that are computed from the arguments."""
    parents: Sequence[bytes] = ()
    fixed: WireOptions | None = None
    """The protocol options that do not depend on the arguments."""
    debouncing: Debouncing | None = None
    may_spread: bool = True
    """False keeps a task of a spread queue in the home group."""

    @property
    def rules(self) -> Mapping[str, KeyRule]:
        """All keys that are computed from the arguments, including the debounce key."""
        rule = self.debouncing.rule if self.debouncing else None
        return self.keys if rule is None else {**self.keys, "debounce_key": rule}

    @property
    def has_backoff(self) -> bool:
        return self.fixed is not None and self.fixed.backoff is not None

    @property
    def check_queue(self) -> str | None:
        return cast("str | None", self.forwarded.get("check_queue"))

    @property
    def limit_key(self) -> str | None:
        """The limit key, if it does not depend on the arguments."""
        return cast("str | None", self.forwarded.get("limit_key"))

    def with_options(self, options: Mapping[str, Any]) -> Policy:
        """Return a copy with `options` applied, or raise InvalidRequest."""
        if not options:
            return self
        options = _resolve_aliases(options)
        changes: dict[str, Any] = {
            field: read_option(name, options[name], read)
            for name, (field, read) in _POLICY_FIELDS.items()
            if name in options
        }
        changes |= self._merge_wire_options(options, changes.get("parents", self.parents))
        changed = replace(self, **changes)
        changed.check()
        debounce = {name: options[name] for name in DEBOUNCE_OPTIONS if name in options}
        return changed._with_debounce(debounce) if debounce or self.debouncing else changed

    def _with_debounce(self, options: Mapping[str, Any]) -> Policy:
        others = [*self.forwarded, *self.keys]
        values = {
            "delay": self.delay_ms,
            "not_before": self.not_before_ms,
            "depends_on": self.parents,
        }
        others += [name for name, value in values.items() if value]
        declared: Mapping[str, Any] = self.debouncing.options if self.debouncing else {}
        debouncing = Debouncing.of({**declared, **options}, others)
        check_expiry(debouncing.times, self.fixed.expires_after_ms if self.fixed else 0)
        return replace(self, debouncing=debouncing)

    def _merge_wire_options(
        self, options: Mapping[str, Any], parents: Sequence[bytes]
    ) -> dict[str, Any]:
        """Return the new values of the fields `forwarded`, `keys` and `fixed`."""
        forwarded = {name: options[name] for name in options if name in _FORWARDED}
        keys = {name: options[name] for name in options if name in _KEYS}
        merged = {**self.forwarded, **forwarded}
        rules = {name: rule for name, rule in self.keys.items() if name not in keys}
        for name, key in keys.items():
            merged.pop(name, None)
            if is_constant(key):
                merged[name] = key
            elif key is not None:
                rules[name] = _key_rule(name, key)
        keywords = {**merged, "depends_on": parents} if parents else merged
        fixed = task_options(keywords) if keywords else None
        return {"forwarded": merged, "keys": rules, "fixed": fixed}

    def check(self) -> None:
        checked_name("queue", self.queue)
        check_range("priority", self.priority, 0, limits.PRIORITY_MAX)
        if self.attempts_max != 0:  # 0 stands for an omitted option.
            check_range("max_attempts", self.attempts_max, 1, limits.ATTEMPTS_MAX_LIMIT)
        check_time("delay", self.delay_ms)
        check_time("timeout", self.timeout_ms or 0)
        if self.check_queue is not None:
            checked_name("check_queue", self.check_queue)
            if self.check_queue == self.queue:
                raise InvalidRequest("check_queue is the task's own queue; it must be another")
        if self.fixed is not None:
            _check_options(self.fixed)

    def check_route(self, route: Route, given: Collection[str] = (), task: str = "") -> None:
        """Raise InvalidRequest if a route cannot apply this policy or a `given` option."""
        if self.debouncing is not None:
            raise InvalidRequest(_NOT_DEBOUNCED[route].format(task))
        for name in given:
            if route == "schedule" and name in _SINGLE_CALL_OPTIONS:
                raise InvalidRequest(f"{name} applies to one call, so a schedule cannot have it")
            if route == "listener" and name in (*self.keys, "unique_key", "confirm_within"):
                usage = f"app.topic(…, {name}=…).publish(…)"
                raise InvalidRequest(f"a listener's {name} comes from its publisher: {usage}")


def _flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise InvalidRequest(f"{value!r} is not True or False")
    return value


_POLICY_FIELDS: Final[Mapping[str, tuple[str, Callable[[Any], Any]]]] = {
    "queue": ("queue", lambda name: name),
    "priority": ("priority", lambda number: number),
    "max_attempts": ("attempts_max", above_zero),
    "delay": ("delay_ms", milliseconds),
    "timeout": ("timeout_ms", lambda timeout: None if timeout is None else positive_ms(timeout)),
    "not_before": ("not_before_ms", timestamp_ms),
    "depends_on": ("parents", task_ids),
    "spread": ("may_spread", _flag),
}
"""Maps an option to its `Policy` field and its parser."""
_FORWARDED: Final = frozenset(TASK_KEYWORDS).difference(
    _POLICY_FIELDS, _KEYS, DEBOUNCE_OPTIONS, ("id", "name", "at")
)
"""The remaining options, which the client declares and converts to protocol options."""


def limit_of(options: Mapping[str, Any]) -> KeyLimit | None:
    """Return the total limit that the options declare, or raise InvalidRequest.

    It is empty if they only declare a limit per fair key, and None if they declare neither.
    """
    total = _key_limit(options, "concurrency", "rate")
    if total == limit_per_key_of(options) == NO_LIMIT:
        return None
    if options.get("limit_key", "") is None:
        raise InvalidRequest("limit_key=None means no limit: remove it, or remove the limits")
    if not is_constant(options.get("limit_key", "")):
        raise InvalidRequest(
            "its limit_key depends on the arguments, so concurrency and rate cannot be set here: "
            "`Client.set_limit` sets them for each key; to give all keys the same limit, use "
            "fair_key with concurrency_per_key or rate_per_key"
        )
    return total


def limit_per_key_of(options: Mapping[str, Any]) -> KeyLimit:
    """Return the limit that the options declare for each fair key, or raise InvalidRequest."""
    limit = _key_limit(options, "concurrency_per_key", "rate_per_key")
    # A listener's fair key comes from its publisher.
    if limit != NO_LIMIT and "fair_key" not in options and not options.get("on"):
        option = "rate_per_key" if limit.concurrency is None else "concurrency_per_key"
        raise InvalidRequest(
            f"{option} limits each fair key, but there is no fair_key; add one, such as "
            'fair_key="{tenant}", or pass fair_key=None if each call sets it with .options(…)'
        )
    return limit


def _key_limit(options: Mapping[str, Any], count_option: str, rate_option: str) -> KeyLimit:
    count, rate = options.get(count_option), options.get(rate_option)
    if count is not None and (type(count) is not int or count < 1):
        raise InvalidRequest(f"{count_option} is {count!r}; it must be a number from 1")
    return KeyLimit(count, None if rate is None else read_option(rate_option, rate, rate_of))


class Injection(msgspec.Struct, frozen=True):
    """What a task declares about its decorators."""

    injected: tuple[str, ...] = ()
    consumed: tuple[str, ...] | None = None

    def __str__(self) -> str:
        consumed = "" if self.consumed is None else f", consumed={json.dumps(self.consumed)}"
        return f"injected={json.dumps(self.injected)}{consumed}"


def injection_of(options: Mapping[str, Any]) -> Injection | None:
    """Return the options `injected` and `consumed`, if any, or raise InvalidRequest."""
    given = {x: tuple(strings(x, options[x])) for x in Injection.__struct_fields__ if x in options}
    for option, names in given.items():
        if not all(type(name) is str for name in names):
            raise InvalidRequest(f"{option} is {names!r}; expected names, such as ['session']")
    return Injection(**given) if given else None


def patterns_of(options: DeclarationOptions, policy: Policy) -> tuple[str, ...]:
    """Return the patterns of `on`, after checking that a binding can express the task's options."""
    on = options.get("on", ())
    try:
        patterns = (on,) if isinstance(on, str) else msgspec.convert(on, tuple[str, ...])
    except msgspec.ValidationError:
        raise InvalidRequest(f"on is {on!r}; expected a pattern such as 'a.*', or a list") from None
    for pattern in patterns:
        if not re.match(BINDING_PATTERN, pattern):
            raise InvalidRequest(f"on is {pattern!r}; it has {PATTERN_WORDS[BINDING_PATTERN]}")
    if patterns:
        policy.check_route("listener", [name for name, value in options.items() if value])
    return patterns


def checked_options(options: Mapping[str, Any], known: Iterable[str], where: str) -> Any:
    """Reject unknown options, resolve aliases, and drop the options for which None means unset."""
    resolved = _resolve_aliases(options)
    reject_unknown_options(resolved, known, where)
    return given_options(resolved, keeps_none=("timeout", *_KEYS))


def _resolve_aliases(options: Mapping[str, Any]) -> Mapping[str, Any]:
    for alias, name in _ALIASES.items():
        if alias in options:
            resolved = dict(options)
            resolved[name] = one_spelling(name, resolved.get(name), resolved.pop(alias))
            options = resolved
    return options


def documented_name(option: str) -> str:
    return _ALIASES.get(option, option)


def _check_options(options: WireOptions) -> None:
    """Raise InvalidRequest if the cluster's validation would reject these options."""
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(options), type=WireOptions)
    except (msgspec.MsgspecError, TypeError, OverflowError) as error:
        message = describe_invalid_value(str(error), options).replace("crashes_max", "max_crashes")
        raise InvalidRequest(message) from None


def check_range(what: str, value: int, low: int, high: int) -> None:
    if type(value) is not int or not low <= value <= high:
        raise InvalidRequest(f"{what} is {value!r}; it must be a whole number, {low} to {high}")


def check_time(what: str, duration_ms: int, max_ms: int = limits.DELAY_MS_MAX) -> None:
    if duration_ms > max_ms:
        raise InvalidRequest(f"{what} is too long: at most {in_words(max_ms)}")
