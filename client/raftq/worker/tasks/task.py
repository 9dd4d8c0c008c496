"""A declared task: a function with a name and policies. Calling it stays a plain call.

`AsyncTask` and `SyncTask` differ only in what a plain call returns.
"""

import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, Unpack, cast

from msgspec import Struct

from raftq.client.arguments.error_messages import checked_name
from raftq.client.arguments.ids import AnyId, task_uuid
from raftq.protocol import limits
from raftq.protocol.envelope import MSGPACK
from raftq.protocol.errors import InvalidRequest
from raftq.worker.errors import InvalidTask, UnreadablePayload, UnstorableResult
from raftq.worker.jobs.job import Job
from raftq.worker.serialising import envelope
from raftq.worker.serialising.serializer import Serializer
from raftq.worker.tasks.decorated_arguments import arguments_of
from raftq.worker.tasks.drafts import Draft
from raftq.worker.tasks.enqueueing import Enqueueing, Prepared, make_draft
from raftq.worker.tasks.limits import limit_of
from raftq.worker.tasks.options import (
    CALL_OPTIONS,
    CallOptions,
    Chained,
    ExecutionKind,
    Policy,
    TaskOptions,
    checked_options,
)
from raftq.worker.tasks.patterns import patterns_of
from raftq.worker.tasks.retry_rules import RetryRules

if TYPE_CHECKING:
    from raftq.worker.apps.app import App

P = ParamSpec("P")
R = TypeVar("R")
B = TypeVar("B", bound=bool | Awaitable[bool])

_STARTED: Final = ("__main__", "__mp_main__")
"""What the module is called here that Python was started with."""


class Invocation(Struct, frozen=True):
    """A task with arguments, as a worker read it from a payload."""

    task: "Task[..., Any]"
    args: list[object]
    kwargs: dict[str, object]
    headers: Mapping[str, str]
    timeout_ms: int | None
    """How long this attempt may run: the producer's word, else the task's; None is for ever."""
    has_backoff: bool = False
    """Whether the cluster knows a backoff of this call."""
    skipped: int = 0
    """How many arguments come before these, when the results of its parents are known."""
    is_check: bool = False
    """Whether its function decides what becomes of a task that was prepared and not confirmed."""


class Declarer(Protocol):
    """What tasks are declared with."""

    @property
    def owner(self) -> "App":
        """The App through which they are enqueued."""
        ...


class Task(Enqueueing[P, R]):
    """A declared task; made by `@app.task`.

    Args:
        app: What it is declared with: an App, or what all Apps share.
        function: What it runs.
        options: What was said where it was declared.
        serializer: Of the App; the options may name another.

    Raises:
        InvalidTask: It cannot work as declared.
    """

    name: Final[str]
    """What it is called in payloads; does not depend on the module."""
    execution: Final[ExecutionKind]
    """Where its function runs."""
    is_async: Final[bool]

    def __init__(
        self,
        app: Declarer,
        function: Callable[P, Any],
        options: TaskOptions,
        serializer: Serializer,
    ) -> None:
        _check_function(function)
        self._declarer = app
        self.function: Final = function
        try:
            self.name = options.get("name", function.__name__)
            checked_name("name", self.name)
            self.home: Final = _importable_module(function)
            """The module that others import the function from."""
            self.module: Final = None if "name" in options else self.home
            """The same, if payloads say it beside the name."""
            self.limit: Final = limit_of(options)
            """What its limit key is limited to, if that is said here."""
            if self.limit is not None:
                options = {"limit_key": self.name, **options}
            self.policy: Final = Policy().with_options(options)
            self.patterns: Final = patterns_of(options, self.policy)
        except InvalidRequest as error:
            raise InvalidTask(f"task {options.get('name', function.__name__)!r}: {error}") from None
        self.is_async = inspect.iscoroutinefunction(function)
        self.execution = _execution(self.name, options.get("execution", "auto"), self.is_async)
        self.retrying: Final = RetryRules.of(options.get("retry_for"), options.get("fail_on", ()))
        """After which exceptions it is tried again."""
        self.serializer: Final = options.get("serializer", serializer)
        self.arguments: Final = arguments_of(function, self.name, self.serializer)
        for rule in self.policy.keys.values():
            rule.check(self.name, self.arguments.names)
        self.checker: Task[P, Any] | None = None
        """What decides about prepared tasks that were not confirmed; see `check`."""
        self.__wrapped__ = function  # So that `inspect.signature` and `help` show the function's.
        self.__module__, self.__doc__ = function.__module__, function.__doc__
        self.__name__, self.__qualname__ = function.__name__, function.__qualname__

    def __repr__(self) -> str:
        return f"<task {self.name!r} on queue {self.queue!r}>"

    @property
    def app(self) -> "App":
        """Through which it is enqueued."""
        return self._declarer.owner

    @property
    def task_name(self) -> str:
        """Its name."""
        return self.name

    @property
    def queue(self) -> str:
        """The queue it waits in, unless a call says otherwise."""
        return self.policy.queue

    @property
    def priority(self) -> int:
        """0 (first) to 9."""
        return self.policy.priority

    @property
    def attempts_max(self) -> int:
        """Failures after which it is dead; 0 means the queue's setting."""
        return self.policy.attempts_max

    @property
    def timeout_ms(self) -> int | None:
        """How long one attempt may run; None is for ever."""
        return self.policy.timeout_ms

    # ------------------------------------------------------------ enqueueing

    def options(self, **options: Unpack[CallOptions]) -> Prepared[P, R]:
        """Return this task with other policies, ready to be enqueued with them.

        The options are those of `CallOptions`; what they do not name stays as declared.

        Raises:
            InvalidRequest: There is no such option, or its value is out of range.
        """
        return Prepared(self, checked_options(options, CALL_OPTIONS, f"task {self.name!r}"))

    def check(self, function: Callable[P, B], /) -> Callable[P, B]:
        """Make a function the check of this task: `@task.check`.

        It gets the arguments of a call that was prepared and not confirmed in time, and returns
        whether the producer's own commit happened: then the call is confirmed, else cancelled.
        """
        if self.policy.check_queue is None:
            raise InvalidTask(f"task {self.name!r} has no check_queue, where its check would run")
        self.checker = Task(self._declarer, function, {"name": self.name}, self.serializer)
        return function

    def validate(self) -> None:
        """Look at what can only be looked at when all is declared.

        Raises:
            InvalidTask: An annotation can never be read, or a check is missing.
        """
        self.arguments.check()
        self.check_keys(self.policy)
        if self.checker is not None:
            self.checker.arguments.check()
        elif self.policy.check_queue is not None:
            raise InvalidTask(
                f"task {self.name!r} has a check_queue and no check: declare one with "
                f"@{self.__name__}.check"
            )

    def check_keys(self, policy: Policy) -> None:
        """Raise InvalidTask if a key would show a secret argument."""
        if policy.keys and self.arguments.secret_names:
            for rule in policy.keys.values():
                rule.check(self.name, self.arguments.names, self.arguments.secret_names)

    def job(self, id: AnyId) -> Job[R]:
        """Return the job of a task that was enqueued elsewhere, by its id."""
        return Job(self.app, task_uuid(id), self.decode_result)

    def make_draft(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        chained: Chained | None = None,
    ) -> Draft[R]:
        """See `Enqueueing`."""
        return make_draft(self, self.policy, {}, args, kwargs, chained)

    # ------------------------------------------------------------ bytes

    def payload(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        headers: Mapping[str, str],
        timeout_ms: int | None = None,
        *,
        takes: int | None = None,
        has_backoff: bool = False,
    ) -> bytes:
        """Return the payload that asks for a run with these arguments.

        Args:
            args: Positional ones.
            kwargs: Named ones.
            headers: Beside the arguments.
            timeout_ms: A run limit in the place of the task's own; 0 is none.
            takes: See `envelope.Extras`.
            has_backoff: See `envelope.Extras`.

        Raises:
            InvalidArguments: They do not fit the function, or cannot be stored.
            PayloadTooLarge: They are more than a task may carry.
        """
        skipped = 0 if takes is None else 1
        positional, named = self.arguments.encode(args, kwargs, skipped)
        secret = self.arguments.secret_places(args, kwargs, skipped)
        extras = envelope.Extras(
            dict(headers), timeout_ms, self.serializer.name, takes, has_backoff, self.module, secret
        )
        return envelope.pack(self.name, positional, named, extras)

    def decode_arguments(self, payload: bytes) -> tuple[list[object], dict[str, object]]:
        """Return the arguments of a payload, as the function's annotations say.

        Raises:
            InvalidArguments: They do not fit the function.
            UnreadablePayload: It was not written for this task.
        """
        invocation = self.read(envelope.unpack(payload))
        return invocation.args, invocation.kwargs

    def read(self, packed: envelope.Envelope, queue: str | None = None) -> Invocation:
        """Return what an envelope asks for.

        Args:
            packed: The envelope.
            queue: Where the task was leased from: in the task's check queue, its check is meant.

        Raises:
            InvalidTask: The check is missing.
            InvalidArguments: The arguments do not fit the function.
            UnreadablePayload: It was not written for this task.
        """
        extras = packed.extras
        if extras.is_json:
            is_mine = packed.name in (self.name, f"{self.module}.{self.name}")
        else:
            is_mine = packed.name == self.name and extras.serializer == self.serializer.name
        if not is_mine:
            raise UnreadablePayload(
                f"the payload is for task {packed.name!r} in the format {extras.serializer!r}; "
                f"this is task {self.name!r}, which reads {self.serializer.name!r}"
            )
        skipped = 0 if extras.takes is None else 1
        read = bytes if extras.serializer == MSGPACK else envelope.wrapped_argument
        named = {key: read(each) for key, each in packed.kwargs.items()} if packed.kwargs else {}
        args, kwargs = self.arguments.decode(
            [*map(read, packed.args)], named, skipped, extras.is_json
        )
        timeout_ms = (
            self.policy.timeout_ms if extras.timeout_ms is None else extras.timeout_ms or None
        )
        has_backoff = extras.has_backoff or (self.policy.has_backoff and not extras.is_json)
        is_check = queue is not None and queue == self.policy.check_queue
        if is_check and self.checker is None:
            self.validate()
        task = self.checker if is_check and self.checker is not None else self
        return Invocation(
            task, args, kwargs, extras.headers, timeout_ms, has_backoff, skipped, is_check
        )

    def encode_result(self, value: object) -> bytes | None:
        """Return what is recorded as the result; nothing for None.

        Raises:
            UnstorableResult: It cannot be stored, or is more than the cluster keeps.
        """
        stored = self.arguments.encode_result(value)
        if stored is not None and len(stored) > limits.RESULT_BYTES_MAX:
            raise UnstorableResult(
                self.name,
                f"takes {len(stored)} bytes; at most {limits.RESULT_BYTES_MAX} are kept: store it "
                "elsewhere and return a reference",
            )
        return stored

    def decode_result(self, stored: bytes | None) -> R:
        """Return a recorded result, as the function's return annotation says.

        Raises:
            UnreadableResult: It is something else.
        """
        return cast(R, self.arguments.decode_result(stored))


class SyncTask(Task[P, R]):
    """A task whose function is `def`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function here and now, as if it were no task."""
        return cast(R, self.function(*args, **kwargs))


class AsyncTask(Task[P, R]):
    """A task whose function is `async def`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Return the function's coroutine, as if it were no task."""
        return cast("Coroutine[Any, Any, R]", self.function(*args, **kwargs))


def _check_function(function: Callable[..., object]) -> None:
    if not inspect.isroutine(function):
        raise InvalidTask(f"a task is made of a function, not of {type(function).__qualname__}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidTask(f"{function.__qualname__} yields; a task returns one result")


def _execution(name: str, declared: str, is_async: bool) -> ExecutionKind:
    if declared == "auto":
        return "async" if is_async else "thread"
    if declared == "async" and is_async:
        return "async"
    if declared == "thread" and not is_async:
        return "thread"
    if declared == "process" and not is_async:
        return "process"
    if declared not in ("async", "thread", "process"):
        raise InvalidTask(
            f"task {name!r}: execution is {declared!r}; it is auto, async, thread or process"
        )
    kind = "async def, which runs on the loop" if is_async else "def, which would block the loop"
    raise InvalidTask(f"task {name!r} cannot have execution={declared!r}: its function is {kind}")


def _importable_module(function: Callable[..., object]) -> str | None:
    """Return the module that others import a function from; None if nobody can."""
    module: str | None = function.__module__
    if module not in _STARTED:
        return module
    started = sys.modules.get(module)
    spec = getattr(started, "__spec__", None)
    if spec is not None:
        return str(spec.name).removesuffix(".__main__")
    path = getattr(started, "__file__", None)
    return None if path is None else Path(path).stem
