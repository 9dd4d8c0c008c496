"""Find the secret parameters of a Django task.

Django passes arguments as JSON values and ignores annotations, so only `Secret` is read from them.
"""

import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, TypeAlias, get_type_hints

from raftq.app.serialization.annotations import signature_of
from raftq.app.serialization.secrets import Secret, is_secret
from raftq.django.interface import takes_context

_AnySecret: TypeAlias = Secret[Any]


def with_secret_parameters(run: Callable[..., Any], task: Any) -> Callable[..., Any]:
    """Return `run` with the parameters of a Django task, if any of them is secret."""
    function = inspect.unwrap(task.func)
    parameters = list(signature_of(task.func).parameters.values())
    parameters = parameters[1:] if takes_context(task) else parameters
    secret = [each.name for each in parameters if _is_secret(each.annotation, function)]
    if not secret:
        return run
    if parameters[-1].kind is not inspect.Parameter.VAR_KEYWORD:
        # A decorator of the task may accept keywords of its own.
        parameters.append(inspect.Parameter("other_keywords", inspect.Parameter.VAR_KEYWORD))

    def declared(*args: Any, **kwargs: Any) -> Any:
        return run(*args, **kwargs)

    vars(declared)["__signature__"] = inspect.Signature(parameters)
    if function is not task.func:  # Only a wrapper can have injected arguments.
        vars(declared)["__wrapped__"] = SimpleNamespace(**vars(declared), __wrapped__=task.func)
    declared.__annotations__ = dict.fromkeys(secret, _AnySecret)
    declared.__annotations__["return"] = run.__annotations__["return"]
    return declared


def _is_secret(annotation: Any, function: Callable[..., Any]) -> bool:
    holder = SimpleNamespace(__annotations__={"value": annotation})
    try:
        hints = get_type_hints(holder, getattr(function, "__globals__", {}), include_extras=True)
    except Exception:  # Django allows names that are imported only for type checkers.
        return "Secret[" in str(annotation)
    return is_secret(hints["value"])
