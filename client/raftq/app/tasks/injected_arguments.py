"""The parameters of a task that declares what its decorators supply: `@app.task(injected=…)`.

A call has the function's parameters without the injected ones, plus those that a wrapper keeps for
itself: its keyword-only ones, and the positional ones that are declared as `consumed`.
"""

import hashlib
import inspect
import json
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from inspect import Parameter, Signature
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, cast

from raftq.app.errors import AmbiguousKeyWarning, InvalidArguments, InvalidTask
from raftq.app.serialization.annotations import signature_of
from raftq.app.serialization.secrets import is_secret
from raftq.app.serialization.serializer import Serializer
from raftq.app.serialization.value_channels import log_once
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.app.tasks.options import Injection, parameters_in
from raftq.app.tasks.wrapper_internals import own_signature
from raftq.client.arguments.user_warnings import warn_caller

VARIADIC: Final = {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}
_ANY_ARGUMENTS: Final = Signature(
    [Parameter("args", Parameter.VAR_POSITIONAL), Parameter("kwargs", Parameter.VAR_KEYWORD)]
)


def is_wrapper(function: object) -> bool:
    """Return whether this wraps another function, and declares no `__signature__` of its own."""
    wrapped = getattr(function, "__wrapped__", None)
    # `functools.wraps` copies the signature that an inner decorator has declared.
    inherited = getattr(wrapped, "__signature__", None)
    return wrapped is not None and getattr(function, "__signature__", inherited) is inherited


def layers_of(function: Any) -> list[list[Parameter]]:
    """Return the parameters of each wrapper from the outside in, and then the function's."""
    layers: list[list[Parameter]] = []
    layer: Any = function
    is_bound = False
    while is_wrapper(layer):
        if type(layer) is MethodType:
            layer, is_bound = layer.__func__, True
        # A proxy, such as wrapt's, reveals nothing of its own.
        own = own_signature(layer) if type(layer) is FunctionType else _ANY_ARGUMENTS
        parameters = [*own.parameters.values()]
        layers.append(parameters[1:] if is_bound and positional(parameters) else parameters)
        layer = cast(Any, layer).__wrapped__
    return [*layers, [*signature_of(function).parameters.values()]]


def is_variadic(parameters: Iterable[Parameter]) -> bool:
    return any(param.kind in VARIADIC for param in parameters)


def call_parameters(layers: Sequence[list[Parameter]], declared: Injection) -> list[Parameter]:
    """Return the outermost parameters, with the inner ones in place of `*args` and `**kwargs`."""
    outer = [param for param in layers[0] if param.name not in declared.injected]
    if len(layers) == 1:
        return outer
    inner = call_parameters(layers[1:], declared)
    # A parameter that the wrapper passes on under another name stands for the next inner one.
    renamed = set(consumable(layers)).difference(declared.consumed or ())
    unnamed = set(positional(inner)).difference(param.name for param in outer)
    targets = (param for param in inner if param.name in unnamed)
    outer = [*filter(None, (next(targets, None) if x.name in renamed else x for x in outer))]
    kinds = {param.kind for param in outer}
    merged = {param.name: param for param in outer if param.kind not in VARIADIC}
    for param in inner:
        carrier = param.VAR_POSITIONAL if param.kind <= param.VAR_POSITIONAL else param.VAR_KEYWORD
        if carrier in kinds:
            merged.setdefault(param.name, param)
        elif param.kind is param.POSITIONAL_OR_KEYWORD and param.VAR_KEYWORD in kinds:
            merged.setdefault(param.name, param.replace(kind=param.KEYWORD_ONLY))
    return sorted(merged.values(), key=lambda param: max(param.kind, param.POSITIONAL_OR_KEYWORD))


def consumable(layers: Sequence[list[Parameter]]) -> list[str]:
    """Return the positional parameters of variadic wrappers that no inner layer has."""
    return [
        name
        for depth, wrapper in enumerate(layers[:-1], 1)
        if is_variadic(wrapper)
        for name in positional(wrapper)
        if all(param.name != name for inner in layers[depth:] for param in inner)
    ]


def positional(parameters: Iterable[Parameter]) -> list[str]:
    return [param.name for param in parameters if param.kind < param.VAR_POSITIONAL]


def _signature(parameters: list[Parameter]) -> Signature:
    """Restrict a wrapper's positional parameters as far as those after them require."""
    for index in reversed(range(1, len(positional(parameters)))):
        earlier, later = parameters[index - 1 : index + 1]
        default = later.empty if later.default is later.empty else earlier.default
        parameters[index - 1] = earlier.replace(kind=min(earlier.kind, later.kind), default=default)
    return Signature(parameters)


def key_digest(key: str) -> str:
    """Hide a key that may contain a secret. Every producer must compute the same digest."""
    return hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()


def warn_of_key(task: str, template: str, is_digest: bool, declarations: Iterable[str]) -> None:
    message = f"the key {template!r} of task {task!r} may use the wrong argument, so unrelated "
    message += "calls could share it. "
    if is_digest:
        message += "It could contain a secret, so it is stored as a digest, which matches no "
        message += "limit and no call with the plain key. "
    message += f"Add to @app.task: {', or '.join(declarations) or 'injected=[…]'}"
    log_once("key_ambiguous", task, message)
    warn_caller(message, AmbiguousKeyWarning)


class InjectedArguments(Arguments):
    def __init__(
        self,
        function: Callable[..., object],
        task: str,
        serializer: Serializer,
        declared: Injection,
    ) -> None:
        layers = layers_of(function)
        _check_names(function, task, declared, layers)
        super().__init__(function, task, serializer, _signature(call_parameters(layers, declared)))
        self._outermost: Final = Signature(layers[0]) if len(layers) > 1 else _ANY_ARGUMENTS
        self._injected: Final = declared.injected
        undeclared = consumable(layers) if declared.consumed is None else []
        self._undeclared: Final = [name for name in undeclared if name not in self._injected]
        """These are assumed to be passed on. If a wrapper keeps one, all positions are wrong."""
        self._has_warned_of_key = False

    def format_key(self, call: CallArguments, template: str) -> str:
        key = super().format_key(call, template)
        if not self._undeclared or call.kwargs.keys() >= {*parameters_in(template)}:
            return key
        if not self._has_warned_of_key:
            warn_of_key(self._task, template, bool(self.secret_names), [self._missing_declaration])
            self._has_warned_of_key = True
        return key_digest(key) if self.secret_names else key

    @property
    def _missing_declaration(self) -> str:
        return (
            f"consumed={json.dumps(self._undeclared)} if the wrapper keeps these "
            "arguments, or consumed=[] if it passes them on"
        )

    def _advice(self, kwargs: Mapping[str, object]) -> str:
        declare = f"; declare {self._missing_declaration}" if self._undeclared else ""
        return super()._advice(kwargs) or declare

    def _bind(self, call: CallArguments) -> inspect.BoundArguments:
        for name in self._injected:
            if name in call.kwargs:
                raise self._invalid(name, "is declared as injected, so a call cannot pass it")
        bound = super()._bind(call)
        try:
            self._outermost.bind(*[None] * call.skipped, *call.args, **call.kwargs)
        except TypeError as error:
            problem = f"the decorator of task {self._task!r} does not accept this call: {error}"
            raise InvalidArguments(problem) from None
        return bound

    def secret_places(self, call: CallArguments) -> list[int | str]:
        places = super().secret_places(call)
        if self._undeclared and any(map(is_secret, self._annotations.values())):
            places += range(len(call.args))
        elif not self._possible_secrets:
            return places
        names = self.positional_names(call)[call.skipped :]
        places += [at for at, name in enumerate(names) if name in self._possible_secrets]
        places += [name for name in call.kwargs if name in self._possible_secrets]
        return list(dict.fromkeys(places))

    @cached_property
    def _possible_secrets(self) -> Collection[str]:
        """The wrappers' own parameters, if they could be passed on as a secret one."""
        inner = signature_of(self._function).parameters
        if any(is_secret(self._annotations.get(name)) for name in inner.keys() - self.names):
            return set(self.names) - inner.keys()
        return ()

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        """Evaluate each one alone, since an injected type may exist only for type checkers."""
        with suppress(InvalidTask):
            return self._type_hints(self._function)
        inner = signature_of(self._function)
        written = {name: param.annotation for name, param in inner.parameters.items()}
        written["return"] = inner.return_annotation
        with suppress(NameError):  # Reading them evaluates them.
            written |= self._function.__annotations__  # A decorator may have added some.
        hints: dict[str, Any] = {}
        for name, annotation in written.items():
            holder = SimpleNamespace(
                __annotations__={} if annotation is Parameter.empty else {name: annotation},
                __wrapped__=self._function,
                __type_params__=getattr(self._function, "__type_params__", ()),
            )
            try:
                hints |= self._type_hints(holder)
            except InvalidTask:
                if name not in self._injected:
                    raise
        return hints


def _check_names(
    function: object, task: str, declared: Injection, layers: Sequence[list[Parameter]]
) -> None:
    if declared.injected and not hasattr(function, "__wrapped__"):
        raise InvalidTask(
            f"task {task!r} has injected arguments, but no decorator that could supply them: put "
            "the decorator below @app.task, and let it use functools.wraps"
        )
    named = [param.name for layer in layers for param in layer if param.kind not in VARIADIC]
    wrappers_own = [x for x in named if all(x != param.name for param in layers[-1])]
    for option, names, known, what in (
        ("injected", declared.injected, named, "its named parameters"),
        ("consumed", declared.consumed or (), wrappers_own, "its wrappers' own parameters"),
    ):
        if unknown := [name for name in names if name not in known]:
            raise InvalidTask(
                f"task {task!r}: {option} names {unknown[0]!r}, which is not one of {what}: "
                f"{', '.join(dict.fromkeys(known)) or 'there are none'}"
            )
