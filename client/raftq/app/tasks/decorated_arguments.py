"""The parameters of a function whose decorator may inject arguments.

A wrapper that takes `*args, **kwargs` does not reveal what it injects. If the caller's arguments
only match the function after skipping leading parameters, we assume that the decorator supplies
those. It may also supply keyword-only parameters. Any other decorator must set `__signature__`.
"""

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property

from raftq.app.errors import InvalidArguments
from raftq.app.serialization.annotations import signature_of
from raftq.app.serialization.serializer import Serializer
from raftq.app.tasks.arguments import Arguments

_VARIADIC = {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}


def arguments_of(function: Callable[..., object], task: str, serializer: Serializer) -> Arguments:
    """Return the parameters of a task's function, as its callers see them."""
    if not hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return Arguments(function, task, serializer)
    own = signature_of(function, follow_wrapped=False)
    if _VARIADIC & {param.kind for param in own.parameters.values()}:
        return DecoratedArguments(function, task, serializer)
    return Arguments(function, task, serializer, own)


class DecoratedArguments(Arguments):
    """The parameters of a function whose wrapper accepts any arguments."""

    def check(self) -> None:
        self._relaxed.check()

    def named(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> dict[str, object]:
        return self._relaxed.named(args, kwargs, self._leading_count(args, kwargs, skipped))

    def positional_names(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[str]:
        first = self._leading_count(args, kwargs, skipped)
        return self._relaxed.positional_names(args, kwargs, first)[first - skipped :]

    def encode(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> tuple[list[bytes], dict[str, bytes]]:
        return self._relaxed.encode(args, kwargs, self._leading_count(args, kwargs, skipped))

    def decode(
        self,
        args: Sequence[bytes],
        kwargs: Mapping[str, bytes],
        skipped: int = 0,
        is_json: bool = False,
        edited: Collection[int | str] = (),
    ) -> tuple[list[object], dict[str, object]]:
        return self._relaxed.decode(
            args, kwargs, self._leading_count(args, kwargs, skipped), is_json, edited
        )

    def secret_places(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int = 0
    ) -> list[int | str]:
        if not self.secret_names:
            return []
        return self._relaxed.secret_places(args, kwargs, self._leading_count(args, kwargs, skipped))

    @cached_property
    def _relaxed(self) -> Arguments:
        """The same parameters, with all keyword-only ones made optional."""
        given = [
            param.replace(default=None)
            if param.kind is inspect.Parameter.KEYWORD_ONLY and param.default is param.empty
            else param
            for param in self.signature.parameters.values()
        ]
        signature = self.signature.replace(parameters=given)
        return Arguments(self._function, self._task, self._serializer, signature)

    def _leading_count(
        self, args: Sequence[object], kwargs: Mapping[str, object], skipped: int
    ) -> int:
        """Return the smallest number of leading arguments after which these match the function."""
        problem: InvalidArguments | None = None
        for first in range(skipped, skipped + len(self._relaxed.names) + 1):
            try:
                self._relaxed.named(args, kwargs, first)
            except InvalidArguments as error:
                problem = problem or error
            else:
                return first
        assert problem is not None
        raise problem
