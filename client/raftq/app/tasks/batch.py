"""Batch tasks, which are enqueued one item at a time and run on a list of items.

In the cluster an item is an ordinary call with one argument. A worker combines the payloads of
several items into the payload of one *batch call*, which never leaves the worker and its children.
An executor runs that like any other call, and its result is the encoded outcome of every item.
"""

import inspect
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from types import UnionType
from typing import Annotated, Any, Final, Generic, TypeVar, Union, cast, get_args, get_origin
from uuid import UUID

import msgspec
from msgspec import Raw, Struct

from raftq._aliases import released_names
from raftq.app.errors import InvalidTask, RunFailed, UnstorableResult
from raftq.app.errors.groups import drop_tracebacks
from raftq.app.errors.remote_error import RemoteError
from raftq.app.jobs.run_control import Running, current_run, item_lost_data
from raftq.app.serialization import envelope
from raftq.app.serialization.annotations import shown
from raftq.app.serialization.exact_numbers import array_rows, is_array_type
from raftq.app.serialization.secrets import Secret, SecretMask, is_secret
from raftq.app.serialization.serializer import Serializer
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.app.tasks.options import DeclarationOptions, check_range, check_time
from raftq.app.tasks.retry_rules import terms
from raftq.app.tasks.task import BatchItem, Declarer, Invocation, Task
from raftq.client.arguments.task_options import read_option
from raftq.client.arguments.times import Duration, milliseconds
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.envelope import VERSION

T = TypeVar("T")
R = TypeVar("R")
_CALL_FORMAT: Final = "raftq.batch"
"""The serializer name in the envelope of a batch call."""
_ITEM: Final = "item"
_RESULT: Final = "its result"
_SIGNATURE: Final = inspect.Signature(
    [inspect.Parameter(_ITEM, inspect.Parameter.POSITIONAL_OR_KEYWORD)]
)


@dataclass(frozen=True, slots=True)
class Batching:
    """When a batch is complete."""

    size: int
    wait_ms: int

    @classmethod
    def of(cls, size: int, wait: Duration) -> Batching:
        """Validate the arguments of `App.batch`, or raise InvalidTask."""
        try:
            wait_ms = read_option("wait", wait, milliseconds)
            check_range("size", size, 1, limits.LEASES_PER_CALL_MAX)
            check_time("wait", wait_ms, limits.WAIT_MS_MAX)
        except InvalidRequest as error:
            raise InvalidTask(f"@app.batch: {error}") from None
        return cls(size, wait_ms)


class LeasedItem(Struct, array_like=True, frozen=True):
    """One item in the payload of a batch call."""

    payload: bytes
    task_id: bytes
    attempt: int
    token: int


class ItemOutcome(Struct, array_like=True, frozen=True):
    """The encoded result of an item, or the fields of its `RunFailed`."""

    result: bytes | None = None
    error: str | None = None
    delay_ms: int | None = None
    is_final: bool = False
    lost_data: list[str] = []

    def failure(self) -> RunFailed | None:
        return None if self.error is None else RunFailed(self.error, self.delay_ms, self.is_final)


class WrongBatchResult(UnstorableResult):
    """A batch function did not return one result per item, so every item of the call is dead."""


@released_names("batching caller")
class BatchTask(Task[[T], R], Generic[T, R]):
    """A function of a list whose items are enqueued one at a time. `@app.batch` creates one.

    It has the methods of `Task`, which take one item and return a job with that item's result.
    """

    def __init__(
        self,
        app: Declarer,
        function: Callable[..., Any],
        options: DeclarationOptions,
        serializer: Serializer,
        batching: Batching,
    ) -> None:
        name = options.get("name", getattr(function, "__name__", ""))
        super().__init__(app, function, {"queue": name, **options}, serializer)
        self._batching: Final = batching
        self._of_list: Final = function
        expires_ms = self._policy.fixed.expires_after_ms if self._policy.fixed else 0
        if 0 < expires_ms <= batching.wait_ms:
            raise InvalidTask(
                f"batch task {name!r}: expires must be longer than wait, or items would expire "
                "while their batch fills"
            )
        self._caller: Final = _Caller(self)
        """The task that executors run for a batch call."""

    def __repr__(self) -> str:
        return f"<batch task {self.name!r} on queue {self.queue!r}>"

    def _make_arguments(self, own: Arguments) -> Arguments:
        try:
            own.named(CallArguments([[]], {}))
        except InvalidRequest:
            raise InvalidTask(
                f"batch task {self.name!r} must take one argument, the list of items"
            ) from None
        return _ItemArguments(own)

    def _read(self, packed: envelope.Envelope, queue: str | None = None) -> Invocation:
        """Decode the call of one item or, in a child process, a batch call."""
        if packed.extras.serializer != _CALL_FORMAT:
            return super()._read(packed, queue)
        items = [msgspec.msgpack.decode(raw, type=LeasedItem) for raw in packed.args]
        read = super()._read
        invocations = [read(envelope.unpack(item.payload), queue) for item in items]
        return BatchCall(self, items, invocations).invocation()


class SyncBatchTask(BatchTask[T, R]):
    def __call__(self, items: list[T], /) -> Sequence[R | Exception]:
        """Run the function directly on a list, without the cluster."""
        return cast("Sequence[R | Exception]", self._of_list(items))


class AsyncBatchTask(BatchTask[T, R]):
    def __call__(self, items: list[T], /) -> Coroutine[Any, Any, Sequence[R | Exception]]:
        """Return the function's coroutine for a list, without using the cluster."""
        return cast("Coroutine[Any, Any, Sequence[R | Exception]]", self._of_list(items))


class BatchCall:
    """One call of a batch function. `invocations` are the decoded `items`."""

    def __init__(
        self,
        task: BatchTask[Any, Any],
        items: Sequence[LeasedItem],
        invocations: Sequence[Invocation],
    ) -> None:
        self._task = task
        self._items = items
        self._invocations = invocations
        self.secrets = SecretMask.union(invocation.secrets for invocation in invocations)
        self.errors: dict[int, BaseException] = {}
        """The exceptions of single items by position, once the call has run in this process."""

    def invocation(self) -> Invocation:
        """Return what an executor runs. Its result is for `decode_outcomes`."""
        first, *others = self._invocations
        shared = {
            name: value
            for name, value in first.headers.items()
            if all(other.headers.get(name) == value for other in others)
        }
        batch = [
            BatchItem(UUID(bytes=item.task_id), item.attempt, item.token, invocation.headers)
            for item, invocation in zip(self._items, self._invocations, strict=True)
        ]
        return Invocation(
            self._task._caller,
            [self],
            {},
            shared,
            first.timeout_ms,
            secrets=self.secrets,
            batch=batch,
        )

    def payload(self) -> bytes:
        """Encode this call for a child process. The size limit of a task does not apply."""
        items = [Raw(msgspec.msgpack.encode(item)) for item in self._items]
        extras = envelope.Extras(serializer=_CALL_FORMAT, module=self._task._module)
        call = envelope.Envelope(VERSION, self._task.name, items, {}, extras)
        return msgspec.msgpack.encode(call)

    def run(self) -> bytes | Coroutine[Any, Any, bytes]:
        """Call the function. If that returns a coroutine, so does this."""
        values = [call.args[0] if call.args else call.kwargs[_ITEM] for call in self._invocations]
        results = cast("Callable[[list[object]], object]", self._task.function)(values)
        return self.complete(results) if inspect.iscoroutine(results) else self._encode(results)

    async def complete(self, results: Coroutine[Any, Any, object]) -> bytes:
        return self._encode(await results)

    def _encode(self, returned: object) -> bytes:
        count = len(self._items)
        returned = [None] * count if returned is None else array_rows(returned)
        problem = f"is {type(returned).__qualname__}"
        if isinstance(returned, list | tuple):
            results = cast("Sequence[object]", returned)
            if len(results) == count:
                outcomes = [self._outcome(*x) for x in enumerate(results)]
                if self.errors and self._task.app._access.is_live:  # Testing mode raises them.
                    drop_tracebacks(self.errors.values())
                return msgspec.msgpack.encode(outcomes)
            problem = f"has {len(results)} values"
        raise WrongBatchResult(
            self._task.name,
            f"{problem} for {count} items; expected a list with one result or exception per item, "
            "in the same order, or None",
        )

    def _outcome(self, position: int, result: object) -> ItemOutcome:
        if not isinstance(result, BaseException):
            notices: list[str] = []
            before = item_lost_data.set(notices)
            try:
                return ItemOutcome(
                    self._task._encode_result(result, current_run.get()), lost_data=notices
                )
            except UnstorableResult as error:
                result = error
            finally:
                item_lost_data.reset(before)
        self.errors[position] = result
        text = RemoteError.of(result).masked(self.secrets.text).text
        return ItemOutcome(None, text, *terms(result, self._task._retrying))


def decode_outcomes(result: bytes | None) -> list[ItemOutcome]:
    """Decode the result of a batch call."""
    return msgspec.msgpack.decode(result or b"", type=list[ItemOutcome])


def _call(call: BatchCall) -> object:
    return call.run()


async def _acall(call: BatchCall) -> object:
    return await cast("Coroutine[Any, Any, bytes]", call.run())


class _Caller(Task[..., Any]):
    """Runs a `BatchCall` under the name and with the retry rules of its batch task."""

    def __init__(self, task: BatchTask[Any, Any]) -> None:
        options: DeclarationOptions = {"name": task.name, "execution": task.execution}
        function = _acall if task.is_async else _call
        super().__init__(task._declarer, function, options, task.serializer)
        self._retrying = task._retrying

    def _encode_result(self, value: object, run: Running | None = None) -> bytes | None:
        return cast(bytes, value)


class _ItemArguments(Arguments):
    """The parameter and the result of one item, derived from the annotations of the lists."""

    def __init__(self, of_list: Arguments) -> None:
        super().__init__(of_list._function, of_list._task, of_list._serializer, _SIGNATURE)
        self._of_list: Final = of_list

    @cached_property
    def _annotations(self) -> dict[str, Any]:
        own = self._of_list
        hints = own._annotations
        name, *_ = own.positional_names(CallArguments([[]], {})) or own.names
        items = hints.get(name, Any)
        item = self._element(items, "its parameter")
        returned = _without(hints.get("return", Any), type(None))
        result = None if returned is None else self._element(returned, _RESULT)
        return {
            _ITEM: cast(Any, Secret)[item] if is_secret(items) and not is_secret(item) else item,
            "return": _without(result, BaseException),
        }

    def _element(self, annotation: Any, what: str) -> Any:
        while get_origin(annotation) is Annotated:
            annotation = get_args(annotation)[0]
        annotation = getattr(annotation, "__value__", annotation)  # A `type` statement.
        kind = get_origin(annotation) or annotation
        if kind is Any or kind is object or (what == _RESULT and is_array_type(kind)):
            return Any
        if not (isinstance(kind, type) and issubclass(list, kind)):
            raise InvalidTask(
                f"batch task {self._task!r}: {what} is {shown(annotation)}; expected a list, such "
                "as list[str]"
            )
        return next(iter(get_args(annotation)), Any)


def _without(annotation: Any, unwanted: type) -> Any:
    """Remove a class and its subclasses from a union. Return None if nothing is left."""
    is_union = get_origin(annotation) in (Union, UnionType)
    kept = tuple(
        member
        for member in (get_args(annotation) if is_union else [annotation])
        if not (isinstance(member, type) and issubclass(member, unwanted))
    )
    return cast(Any, Union)[kept] if kept else None


def batch_queues(tasks: Mapping[str, Task[..., Any]]) -> dict[str, BatchTask[Any, Any]]:
    """Return the batch tasks by queue."""
    return {task.queue: task for task in tasks.values() if isinstance(task, BatchTask)}
