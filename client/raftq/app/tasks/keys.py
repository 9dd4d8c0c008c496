"""The keys that are computed from the arguments of a call, such as `"user-{user_id}"`."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from raftq.app.errors import AmbiguousKeyWarning, InvalidArguments
from raftq.app.serialization.annotations import signature_of
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.app.tasks.options import parameters_in
from raftq.client.arguments.user_warnings import warn_caller


def key_of(
    option: str, rule: str | Callable[..., object], call: CallArguments, arguments: Arguments | None
) -> str | None:
    """Return a key of a call, or raise InvalidArguments. A topic has no `arguments`."""
    try:
        if isinstance(rule, str):
            return arguments.format_key(call, rule) if arguments else rule.format_map(call.kwargs)
        if call.skipped and arguments:
            key = _chained_key(option, rule, call, arguments.positional_names(call))
        else:
            key = rule(*call.args, **call.kwargs)
        if key is None or isinstance(key, str):
            return key
        raise TypeError(f"the function returned {key!r}; expected a str or None")
    except Exception as error:
        raise InvalidArguments(
            f"{option} cannot be computed for this call: {type(error).__name__}: {error}"
        ) from error


class _PreviousResult:
    """The first argument of a key function in a chain. It cannot become part of a key."""

    def _reject(self, *_: object) -> NoReturn:
        raise TypeError("a key cannot use the previous result, which is not known at the enqueue")

    __repr__ = __format__ = __bool__ = __eq__ = __hash__ = __getattr__ = __getitem__ = _reject


def _chained_key(
    option: str, function: Callable[..., object], call: CallArguments, names: Sequence[str]
) -> object:
    """Call a key function for a task whose first argument will be the previous result.

    The function may have a parameter for that result, or take only the arguments of `task.s(…)`.
    The task's parameter `names` decide. If they do not, and it matters, the second reading applies
    with a warning. Only a unique key is rejected instead, because a wrong one drops calls.
    """
    with_result = (_PreviousResult(), *call.args)
    try:
        key = function(*call.args, **call.kwargs)
    except Exception:
        return function(*with_result, **call.kwargs)
    own = ["*"]
    with suppress(ValueError):  # A built-in function may have no signature.
        parameters = signature_of(function).parameters.values()
        own = [x.name for x in parameters if x.kind not in (x.KEYWORD_ONLY, x.VAR_KEYWORD)]
    if not own or own[0] in (*names[1:], *call.kwargs):
        return key
    is_shifted = bool(call.args) and any(map(str.__eq__, own, names))
    try:
        aligned = function(*with_result, **call.kwargs)
        if not isinstance(aligned, str | None):
            raise TypeError(f"the function returned {aligned!r}; expected a str or None")
        if is_shifted or aligned == key:
            return aligned
    except Exception:
        if is_shifted and option == "unique_key":
            raise
    warn_caller(
        f"the {option} function of a chained task was called without the previous result, which "
        "is not known yet, so the key may be wrong; name its parameters like those of the task "
        f"({', '.join(names)}), and do not use the first",
        AmbiguousKeyWarning,
    )
    return key


def is_template(option: str, key: Any, call: CallArguments, listeners: Sequence[Arguments]) -> bool:
    """Return whether the fields of a topic's key are all keywords of the message.

    Any other key is literal, such as "{acme}:orders". That causes a warning if a field may refer to
    an argument, or if a typo in it would make a unique key drop messages.
    """
    try:
        fields = set(parameters_in(key))
    except (ValueError, TypeError):
        return False
    if fields <= call.kwargs.keys():
        return bool(fields)
    known = {"", *map(str, range(len(call.args))), *call.kwargs}
    known.update(*(listener.names for listener in listeners))
    is_any_name_suspect = option == "unique_key" or (call.args and not listeners)
    if fields & known or (is_any_name_suspect and any(map(str.isidentifier, fields))):
        warn_caller(
            f"{option} {key!r} is used literally, so all messages share it; to fill it in, pass "
            "each of its fields to publish() as a keyword argument",
            AmbiguousKeyWarning,
        )
    return False
