"""The keys that are computed from the arguments of a call, such as `"user-{user_id}"`."""

from collections.abc import Callable, Collection, Container, Generator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from raftq.app.errors import AmbiguousKeyWarning, InvalidArguments, InvalidTask
from raftq.app.errors.frozen import contextmanager
from raftq.app.serialization.annotations import signature_of
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.app.tasks.options import KeyRule, parameters_in
from raftq.client.arguments.user_warnings import warn_caller

_is_unaligned: Final = ContextVar("raftq_unaligned_keys", default=False)


@contextmanager
def unaligned_keys() -> Generator[None]:
    """Give chained key functions only the known arguments, as in the spawns that 0.3.0 recorded."""
    before = _is_unaligned.set(True)
    try:
        yield
    finally:
        _is_unaligned.reset(before)


def check_templates(
    owner: str, rules: Mapping[str, KeyRule], names: Collection[str], secret: Container[Any] = ()
) -> None:
    """Raise InvalidTask if a format string uses an unknown or secret parameter."""
    for option, rule in rules.items():
        try:
            fields = parameters_in(rule) if isinstance(rule, str) else []
        except ValueError as error:
            raise InvalidTask(f"{owner}: {option}: {error}") from None
        for name in fields:
            if name in secret:
                raise InvalidTask(
                    f"{owner}: {option} names {name!r}, which is secret, and keys are "
                    "visible; pass a function that derives the key, for example by hashing"
                )
            if name not in names:
                problem = f"which is not one of its parameters: {', '.join(names)}"
                raise InvalidTask(f"{owner}: {option} names {name!r}, {problem}")


def key_of(
    option: str, rule: KeyRule, call: CallArguments, arguments: Arguments | None
) -> str | None:
    """Return a key of a call, or raise InvalidArguments. A topic has no `arguments`."""
    try:
        if isinstance(rule, str):
            return arguments.format_key(call, rule) if arguments else rule.format_map(call.kwargs)
        if call.skipped and arguments and not _is_unaligned.get():
            return _chained_key(option, rule, call, arguments.positional_names(call))
        return _checked(rule(*call.args, **call.kwargs))
    except Exception as error:
        raise InvalidArguments(
            f"{option} cannot be computed for this call: {type(error).__name__}: {error}"
        ) from error


def _checked(key: object) -> str | None:
    if key is None or isinstance(key, str):
        return key
    raise TypeError(f"the function returned {key!r}; expected a str or None")


class _PreviousResult:
    """The first argument of a key function in a chain. It cannot become part of a key."""

    def _reject(self, *_: object) -> NoReturn:
        raise TypeError("a key cannot use the previous result, which is not known at the enqueue")

    __repr__ = __format__ = __bool__ = __eq__ = __hash__ = __getattr__ = __getitem__ = _reject


def _chained_key(
    option: str, function: Callable[..., object], call: CallArguments, names: Sequence[str]
) -> str | None:
    """Call a key function for a task whose first argument will be the previous result.

    The function may have a parameter for that result, or take only the arguments of `task.s(…)`.
    The task's parameter `names` decide. If they do not, and it matters, the second reading applies
    with a warning. Only a unique key is rejected instead, because a wrong one drops calls.
    """
    with_result = (_PreviousResult(), *call.args)
    try:
        key = _checked(function(*call.args, **call.kwargs))
    except Exception:
        return _checked(function(*with_result, **call.kwargs))
    own = ["*"]
    with suppress(ValueError):  # A built-in function may have no signature.
        parameters = signature_of(function).parameters.values()
        own = [x.name for x in parameters if x.kind not in (x.KEYWORD_ONLY, x.VAR_KEYWORD)]
    if not own or own[0] in (*names[1:], *call.kwargs):
        return key
    is_shifted = bool(call.args) and any(map(str.__eq__, own, names, strict=False))
    try:
        aligned = _checked(function(*with_result, **call.kwargs))
        if is_shifted or aligned == key:
            return aligned
    except Exception:
        if is_shifted and option == "unique_key":
            raise
    warn_caller(
        f"the {option} function of a chained task was called without the previous result, which "
        "is not known yet, so the key may be wrong; name its parameters like those of the task "
        f"({', '.join([*names, *call.kwargs])}), and do not use the first",
        AmbiguousKeyWarning,
    )
    return key


def is_template(
    option: str,
    key: Any,
    call: CallArguments,
    listeners: Sequence[Arguments],
    secret: Collection[object],
) -> bool:
    """Return whether the fields of a topic's key are all keywords of the message.

    Any other key is literal, such as "{acme}:orders". That causes a warning if a field may refer to
    an argument, or if a typo in it would make a unique key drop messages.
    """
    try:
        fields = set(parameters_in(key))
    except ValueError, TypeError:
        return False
    # A secret must not be filled in. `check_templates` rejects a unique key that needs one.
    if fields <= call.kwargs.keys() and (option == "unique_key" or fields.isdisjoint(secret)):
        return bool(fields)
    known = {"", *map(str, range(len(call.args))), *call.kwargs}
    known.update(*(listener.names for listener in listeners))
    is_any_name_suspect = option == "unique_key" or (call.args and not listeners)
    if fields & known or (is_any_name_suspect and any(map(str.isidentifier, fields))):
        warn_caller(
            f"{option} {key!r} is used literally, so all messages share it; to fill it in, pass "
            "each of its fields to publish() as a keyword argument that is not a Secret",
            AmbiguousKeyWarning,
        )
    return False
