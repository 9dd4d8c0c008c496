"""Tasks, and the path from a call to a draft that can be sent.

`enqueue` enters the hooks, `_build` encodes the arguments and applies the options, and
`Draft._send` makes the request. On the worker, `Task._read` decodes the payload again.

An *outline* encodes a call without its id, so that a replay can check that it spawns the same call.
"""

import inspect
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypeVar,
    Unpack,
    cast,
)
from uuid import UUID

from msgspec import Raw, Struct, msgpack, structs

from raftq._aliases import released_names
from raftq.app.codecs.pipeline import Codecs
from raftq.app.errors import InvalidArguments, InvalidTask, UnreadablePayload
from raftq.app.errors.remote_error import add_package_of
from raftq.app.jobs.connections import shorten_traceback
from raftq.app.jobs.job import Job
from raftq.app.jobs.run_control import Running
from raftq.app.serialization import envelope
from raftq.app.serialization.given_fields import without_defaults
from raftq.app.serialization.secrets import NO_SECRETS, SecretMask
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.app.tasks.decorated_arguments import arguments_of
from raftq.app.tasks.drafts import (
    KEYS,
    Draft,
    DraftBatch,
    around_sending,
    keys_of,
    outgoing_headers,
)
from raftq.app.tasks.flows import FlowProducer, Signature, not_a_workflow
from raftq.app.tasks.functions import check_function, check_not_method, without_staticmethod
from raftq.app.tasks.keys import check_templates, key_of
from raftq.app.tasks.options import (
    CALL_OPTIONS,
    CallOptions,
    Chained,
    DeclarationOptions,
    ExecutionKind,
    Policy,
    checked_options,
    injection_of,
    limit_of,
    limit_per_key_of,
    patterns_of,
)
from raftq.app.tasks.patch_stages import NO_PATCHES
from raftq.app.tasks.placement import Placement
from raftq.app.tasks.retry_rules import RetryRules
from raftq.client.arguments import ids
from raftq.client.arguments.error_messages import checked_name
from raftq.client.arguments.ids import AnyId, task_uuid
from raftq.client.arguments.task_options import read_option
from raftq.common.interpreter import importable_name
from raftq.protocol.errors import InvalidRequest, NoLeader
from raftq.protocol.options import Backoff, NewTask, TaskOptions
from raftq.protocol.task_limits import UNLIMITED_KEY, without_unlimited_key
from raftq.protocol.wire.envelope import MSGPACK, PADDING, json_value
from raftq.protocol.wire.scheduled_calls import tick_time

P = ParamSpec("P")
R = TypeVar("R")
B = TypeVar("B", bound=bool | Awaitable[bool])

_EQUIVALENTS: Final = {
    **dict.fromkeys(("delay", "send", "defer"), "{}.enqueue(…)"),
    **dict.fromkeys(("kiq", "defer_async"), "await {}.aenqueue(…)"),
    **dict.fromkeys(("apply_async", "send_with_options", "configure"), "{}.options(…).enqueue(…)"),
    **dict.fromkeys(("signature", "subtask", "message"), "{}.s(…)"),
    **dict.fromkeys(("apply", "run", "call_local"), "{}(…)"),
    "retry": "raise raftq.RetryLater(…)",
    "request": "raftq.current()",
}
"""Maps the task attributes of Celery, Dramatiq and others to their raftq equivalents."""
_PositionalNames: TypeAlias = Callable[[CallArguments], list[str]]


class BatchItem(Struct, frozen=True):
    """The attempt of one item in a call of a batch function. See `Context.batch`."""

    task_id: UUID
    attempt: int
    token: int
    """The item's fencing token. Compare it only with tokens of the same task or Raft group."""
    headers: Mapping[str, str]

    @property
    def scheduled_at(self) -> datetime | None:
        """The time of the item's tick. See `Context.scheduled_at`."""
        return tick_time(self.task_id, self.headers)


class Invocation(Struct, frozen=True):
    """A task with the arguments that a worker decoded from a payload."""

    task: "Task[..., Any]"
    args: list[object]
    kwargs: dict[str, object]
    headers: Mapping[str, str]
    timeout_ms: int | None
    """The attempt's time limit: the call's if it has one, else the task's. None is unlimited."""
    has_backoff: bool = False
    """Whether the cluster has a backoff for this call."""
    skipped: int = 0
    """The number of leading arguments that parent results have yet to fill in."""
    is_check: bool = False
    """Whether this runs the check function of an unconfirmed task."""
    secrets: SecretMask = NO_SECRETS
    """Masks the arguments that the function or the producer declared as secret."""
    batch: Sequence[BatchItem] = ()
    """The items, if this calls a batch function."""
    own_timeout_ms: int | None = None
    """The time limit that the call itself specifies, where 0 removes the task's."""
    secret_places: Sequence[int | str] = ()
    """The positions and keywords that the payload lists as secret."""
    packed: envelope.Envelope | None = None
    """The encoded call, which may have fields that this code does not know."""


class TaskOwner(FlowProducer, Protocol):
    """The part of an App that its tasks need. App itself is built on this module."""

    @property
    def addresses(self) -> str | Sequence[str] | None: ...
    @property
    def tasks(self) -> Mapping[str, "Task[..., Any]"]: ...
    @property
    def backoff(self) -> Backoff | None: ...
    def _resolve_task(self, packed: envelope.Envelope) -> "Task[..., Any]": ...


class AppView(TaskOwner, Protocol):
    """The type of `task.app` and the like. Users may call any other method of App through it."""

    def __getattr__(self, name: str) -> Any: ...


class Declarer(Protocol):
    """An App, or the set of shared tasks."""

    @property
    def _owner(self) -> TaskOwner: ...
    @property
    def strict_values(self) -> bool: ...
    @property
    def _placement(self) -> Placement: ...
    @property
    def _codecs(self) -> Codecs: ...


@released_names("is_spread make_draft policy")
class Enqueueable(Generic[P, R]):
    """A task with the options for enqueueing it: a `Task` itself, or `task.options(…)`."""

    def __init__(self, task: "Task[P, R]", policy: Policy, overrides: CallOptions) -> None:
        self._task = task
        self._overrides = overrides
        self._policy: Final = policy
        self._has_new_id: Final = overrides.get("id") is None

    @property
    def app(self) -> AppView:
        """The task's App."""
        return self._task._declarer._owner  # type: ignore[return-value]

    @property
    def queue(self) -> str:
        return self._policy.queue

    @property
    def task_name(self) -> str:
        return self._task.name

    def options(self, **options: Unpack[CallOptions]) -> "Enqueueable[P, R]":
        """Return this task with other options for the calls that are enqueued through it.

        This accepts the options of `App.task` that can vary per call, and those below.

        Example:
            >>> job = add.options(delay="1h", max_attempts=2).enqueue(1, 2)
            >>> print(job.status().state)
            scheduled

        Args:
            id: The task id. Enqueueing an id again returns the existing task. Generated by default.
            headers: Strings that the task reads as `current().headers`.
            not_before: The earliest start as a timestamp. `at` is an alias.
            expires_at: The latest start as a timestamp.
            depends_on: The jobs or ids of the tasks that must finish first.

        Raises:
            InvalidRequest: An option is unknown or invalid, or was passed together with its alias.
        """
        task = self._task
        overrides = self._overrides | checked_options(options, CALL_OPTIONS, f"task {task.name!r}")
        policy = task._policy.with_options(overrides)
        check_templates(f"task {task.name!r}", policy.rules, task._arguments.names)
        # A shared task may have no App yet. `_make_draft` checks the options again.
        task._declarer._placement.check(task.name, policy)
        return Enqueueable(task, policy, overrides)

    @property
    def _is_spread(self) -> bool:
        """Whether a call may go to any Raft group. See `App(spread=…)`."""
        placement = self._task._declarer._owner._placement
        return placement.covers(self._policy) and self._has_new_id

    def _plan_call(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> DraftBatch[Job[R]]:
        return self._make_draft(args, kwargs)._plan()

    def enqueue(self, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Enqueue a call and return its job. When this returns, a quorum has the task on disk.

        In a `__del__` method that runs on the client's own thread, this cannot wait. It then only
        starts the request, and returns None.

        Raises:
            InvalidArguments: The arguments do not match the function or cannot be encoded.
            PayloadTooLarge: The arguments exceed the size limit of a task.
            KeyTaken: Another unfinished task has the same unique key.
            UnavailableError: The task was not enqueued, for example because no node is reachable.
            OutcomeUnknown: The task may have been enqueued. Use `draft` to retry safely.
        """
        app = self._task._declarer._owner
        try:
            with around_sending(app, self._policy.queue, has_new_id=self._has_new_id):
                if self._is_spread:  # It is drafted again if its group takes no tasks.
                    plan = partial(self._plan_call, args, kwargs)
                    return app._placement.enqueue(app._access, [self], plan)
                return self._make_draft(args, kwargs)._send()
        except NoLeader as error:
            shorten_traceback(error, app.addresses)
            raise

    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Async version of `enqueue`."""
        app = self._task._declarer._owner
        try:
            with around_sending(app, self._policy.queue, has_new_id=self._has_new_id):
                if self._is_spread:
                    plan = partial(self._plan_call, args, kwargs)
                    return await app._placement.aenqueue(app._access, [self], plan)
                return await self._make_draft(args, kwargs)._asend()
        except NoLeader as error:
            shorten_traceback(error, app.addresses)
            raise

    def draft(self, *args: P.args, **kwargs: P.kwargs) -> Draft[R]:
        """Return a call to enqueue later, on its own or with `App.enqueue_many`."""
        app, draft = self._task._declarer._owner, self._make_draft(args, kwargs)
        if not app.hooks:  # Hooks have seen the id.
            app._placement.let_move(draft, self)
        return draft

    def s(self, *args: Any, **kwargs: Any) -> Signature[R]:
        """Return a signature for a workflow. A chain inserts the previous result before `args`."""
        return Signature(self, args, kwargs)

    def _make_draft(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        chained: Chained | None = None,
    ) -> Draft[R]:
        """Choose the id, call the `enqueuing` hooks, encode the arguments and apply the options."""
        task, policy, overrides = self._task, self._policy, self._overrides
        app = task._declarer._owner
        chosen = overrides.get("id")
        task_id = app._access.new_id() if chosen is None else read_option("id", chosen, ids.task_id)
        task_id = app._placement.id_for(task_id, task.name, self)
        headers: Mapping[str, str] = {}
        if app.hooks or "headers" in overrides:
            headers = outgoing_headers(app.hooks, task_id, task.name, policy.queue, overrides)
        call = CallArguments(args, kwargs, 0 if chained is None else chained.skipped)
        new = self._build(task_id, call, headers, chained)
        draft = Draft(app, policy.queue, new, task._decode_result, has_new_id=chosen is None)
        draft._outline_call, draft._fixed_options = self._outline_call, policy.fixed
        return draft

    def _build(
        self, id: bytes, call: CallArguments, headers: Mapping[str, str], chained: Chained | None
    ) -> NewTask:
        """Encode a call and apply its options. The call of a schedule has an empty `id`."""
        task, policy, overrides = self._task, self._policy, self._overrides
        task._check_keys(policy)
        payload = task._payload(
            call.args,
            call.kwargs,
            headers,
            # None keeps the task's own time limit, and 0 removes it.
            timeout_ms=(policy.timeout_ms or 0) if "timeout" in overrides else None,
            takes=None if chained is None else chained.takes,
            has_backoff="backoff" in overrides,
            is_padded=bool(id),  # Another producer may repeat this id; see `_payload`.
        )
        options, delay = self._wire_options(call, chained), policy.delay_ms
        if policy.debouncing and options and options.debounce_key is not None:
            delay = policy.debouncing.times.delay_ms
        if "limit_key" in overrides:
            options = self._with_opt_out(options)
        return NewTask(
            id, payload, policy.priority, delay, policy.attempts_max, policy.not_before_ms, options
        )

    def _with_opt_out(self, options: TaskOptions | None) -> TaskOptions | None:
        """Mark a call that has removed its task's limit key, which the cluster would apply again.

        A spread call cannot have a key, and needs none: no limit is declared for its queue.
        """
        has_key = options is not None and options.limit_key is not None
        is_spread = self._task._declarer._owner._placement.covers(self._policy)
        if has_key or is_spread or self._task._policy.limit_key is None:
            return options
        return structs.replace(options or TaskOptions(), limit_key=UNLIMITED_KEY)

    def _wire_options(self, call: CallArguments, chained: Chained | None) -> TaskOptions | None:
        """Return the protocol options of one call, or None if it needs none."""
        task, policy = self._task, self._policy
        if not (policy.keys or policy.debouncing or chained):
            return policy.fixed  # The options that are the same for every call.
        changes: dict[str, Any] = {}
        if chained is not None and (chained.parents or chained.skipped):
            policy.check_route("chain", task=task.name)
            if chained.parents:
                changes["depends_on"] = [*chained.parents, *policy.parents]
        for name, rule in policy.rules.items():
            if (key := key_of(name, rule, call, task._arguments)) is not None:
                changes[name] = key
        if policy.debouncing and policy.debouncing.rule is None:
            scope, secret = [task._module, self.queue], next(iter(self.app._codecs.keys), None)
            changes["debounce_key"] = task._arguments.debounce_key(call, scope, secret)
        if policy.debouncing and "debounce_key" in changes:
            changes["debounce_max_ms"] = policy.debouncing.times.max_ms
        if not changes:
            return policy.fixed
        return structs.replace(policy.fixed or TaskOptions(), **changes)

    def _outline_call(self, new: NewTask) -> Raw:
        """Outline a call without defaults, which may change. Stored digests need this format."""
        task, overrides = self._task, self._overrides
        args, kwargs = task._decode_arguments(new.payload)
        options = without_unlimited_key(new.options)
        keys = {key: getattr(options, key, None) for key in KEYS if key in overrides}
        places = [*enumerate(args), *sorted(kwargs.items())]  # Each is (position or name, value).
        given = [(at, without_defaults(value, task.serializer.encode)) for at, value in places]
        name = f"{task._module}.{task.name}"
        return Raw(msgpack.encode((name, overrides.get("queue", ""), keys, given)))

    def _outline(
        self, args: Sequence[object], kwargs: Mapping[str, object], chained: Chained | None
    ) -> Raw:
        """Encode the name, queue, keys and arguments of a call, which a replay compares.

        The bytes equal those of `Draft._outline`, without the cost of making a draft.
        """
        task, policy = self._task, self._policy
        options = policy.fixed
        if policy.keys or chained:  # The options depend on the arguments or on the parents.
            filled_by_parents = chained.skipped if chained else 0
            options = self._wire_options(CallArguments(args, kwargs, filled_by_parents), chained)

        encode = task._arguments.direct_encoder
        if encode is None:
            # The arguments need conversion, so take their encoded form from a real payload.
            takes = chained.takes if chained else None
            payload = task._payload(args, kwargs, {}, takes=takes)
            call = envelope.unpack(payload)
            args, kwargs = call.args, call.kwargs
            encode = msgpack.encode

        arguments: list[tuple[int | str, object]] = [*enumerate(args)]
        if kwargs:
            arguments += sorted(kwargs.items())
        keys = keys_of(options) if options else None
        return Raw(encode((task.name, policy.queue, keys, arguments)))

    if not TYPE_CHECKING:  # Type checkers would accept these mistakes.

        def __or__(self, other: object) -> object:
            raise not_a_workflow(self)

        def __getattr__(self, name: str) -> object:
            if name not in _EQUIVALENTS:
                return object.__getattribute__(self, name)
            equivalent = _EQUIVALENTS[name].format(self.task_name)
            raise AttributeError(f"a task has no {name!r}; use `{equivalent}`")


@released_names(
    "arguments check_keys checker declarer decode_arguments decode_result encode_result home",
    "keeps_logs limit module patterns payload read retrying validate",
    attempts_max="max_attempts",
)
class Task(Enqueueable[P, R]):
    """A function that workers can run. `@app.task` creates one.

    Example:
        >>> add(1, 2)  # A direct call runs the function here.
        3
        >>> job = add.enqueue(1, 2)
        >>> _ = testing.run_pending()
        >>> job.result()
        3
    """

    name: Final[str]
    """The name in payloads, without the module."""
    execution: Final[ExecutionKind]
    is_async: Final[bool]
    version = 0
    """The `version` of an `@app.durable` task, or 0 for any other task."""
    _patches = NO_PATCHES

    def __init__(
        self,
        app: Declarer,
        function: Callable[P, Any],
        options: DeclarationOptions,
        serializer: Serializer,
    ) -> None:
        function = without_staticmethod(function)
        check_function(function)
        self._declarer: Final = app
        self.function: Final = function
        try:
            self.name = options.get("name", function.__name__)
            checked_name("name", self.name)
            self._home: Final = importable_name(function.__module__)
            """The module from which other processes import the function."""
            self._module: Final = None if "name" in options else self._home
            """The module that payloads carry, or None if the task has an explicit name."""
            self._limit: Final = limit_of(options)
            """The declared `concurrency` and `rate`, or None if the task declares no limit."""
            self._limit_per_key: Final = limit_per_key_of(options)
            if self._limit is not None:
                options = {"limit_key": self.name, **options}
            super().__init__(self, Policy().with_options(options), {})
            self._patterns: Final = patterns_of(options, self._policy)
            injection = injection_of(options)
        except InvalidRequest as error:
            raise InvalidTask(f"task {options.get('name', function.__name__)!r}: {error}") from None
        self.is_async = inspect.iscoroutinefunction(function)
        self.execution = _execution(self.name, options.get("execution", "auto"), self.is_async)
        self._retrying = RetryRules.of(options.get("retry_for"), options.get("fail_on", ()))
        self._keeps_logs: Final = bool(options.get("keep_logs"))
        self.serializer: Final = options.get("serializer", serializer)
        own = arguments_of(function, self.name, self.serializer, injection)
        if isinstance(self.serializer, MsgpackSerializer):  # Another one may send the object.
            check_not_method(function, own.signature)
        self._arguments: Final = self._make_arguments(own)
        self._arguments.is_strict = lambda: app.strict_values
        self._positional_names: _PositionalNames = self._arguments.positional_names
        """Names a call's arguments for searches. A bridge replaces it for a function of its own."""
        self._check_call: Callable[..., object] = lambda *_args, **_kwargs: None
        """For `raftq replay`, if the function passes its arguments on to another one."""
        check_templates(f"task {self.name!r}", self._policy.rules, self._arguments.names)
        self._checker: Task[P, Any] | None = None
        """The function that was registered with `check`."""
        add_package_of(function.__module__)
        self.__wrapped__ = function  # For `inspect.signature` and `help`.
        self.__module__, self.__doc__ = function.__module__, function.__doc__
        self.__name__, self.__qualname__ = function.__name__, function.__qualname__

    def _make_arguments(self, own: Arguments) -> Arguments:
        """Return the parameters of a call, given those of the function."""
        return own

    def __repr__(self) -> str:
        return f"<task {self.name!r} on queue {self.queue!r}>"

    @property
    def priority(self) -> int:
        return self._policy.priority

    @property
    def max_attempts(self) -> int:
        """The declared limit of failed attempts, or 0 if the queue's setting applies."""
        return self._policy.attempts_max

    @property
    def timeout_ms(self) -> int | None:
        return self._policy.timeout_ms

    def check(self, function: Callable[P, B], /) -> Callable[P, B]:
        """Register the function that decides about unconfirmed calls: `@task.check`.

        It receives the arguments of a call that was not confirmed in time, and returns whether the
        producer's own transaction committed. If so, the call is confirmed; otherwise it is
        cancelled. If the task's delay is edited in the meantime, that delay applies after the
        confirmation and does not postpone the check.
        """
        if self._policy.check_queue is None:
            raise InvalidTask(f"task {self.name!r} has no check_queue, where its check would run")
        self._checker = Task(self._declarer, function, {"name": self.name}, self.serializer)
        return function

    def _validate(self) -> None:
        """Raise InvalidTask for problems that only show once all modules have been imported."""
        self._arguments.check()
        self._check_keys(self._policy)
        if self._checker is not None:
            self._checker._arguments.check()
        elif self._policy.check_queue is not None:
            raise InvalidTask(
                f"task {self.name!r} has a check_queue and no check: declare one with "
                f"@{self.__name__}.check"
            )

    def _check_keys(self, policy: Policy) -> None:
        """Raise InvalidTask if a key would reveal a secret argument."""
        if (policy.keys or policy.debouncing) and (secret := self._arguments.secret_names):
            check_templates(f"task {self.name!r}", policy.rules, self._arguments.names, secret)
            if policy.debouncing is not None and policy.debouncing.rule is None:
                raise InvalidTask(
                    f"task {self.name!r} has a secret argument, so it needs a debounce_key: the "
                    "default key is a visible hash of all arguments"
                )

    def job(self, id: AnyId) -> Job[R]:
        """Return the job for the id of an earlier call of this task."""
        return Job(self.app, task_uuid(id), self._decode_result)

    def _payload(
        self,
        args: Sequence[object],
        kwargs: Mapping[str, object],
        headers: Mapping[str, str],
        timeout_ms: int | None = None,
        *,
        takes: int | None = None,
        has_backoff: bool = False,
        is_padded: bool = False,
        inherited_secrets: Sequence[int | str] = (),
    ) -> bytes:
        """Encode a call. `timeout_ms` overrides the task's time limit, and 0 removes it.

        See `envelope.Extras` for `takes` and `has_backoff`. An enqueue needs `is_padded`, because
        another producer may repeat it with the same id. The parameters that an earlier call had at
        the places `inherited_secrets` stay secret, even if only its producer declared them so.
        """
        call = CallArguments(args, kwargs, skipped=0 if takes is None else 1)
        positional, named = self._arguments.encode(call)
        secret = self._arguments.secret_places(call)
        if inherited_secrets:
            inherited = self._arguments.same_places(inherited_secrets, call)
            secret = list(dict.fromkeys([*secret, *inherited]))
        names = " ".join(self._positional_names(call))
        extras = envelope.Extras(
            dict(headers),
            timeout_ms,
            self.serializer.name,
            takes,
            has_backoff,
            self._module,
            secret,
            names=names,
            padding=PADDING if is_padded and names else b"",
        )
        bytes_max = self._declarer._codecs.payload_bytes_max
        return envelope.pack(self.name, positional, named, extras, bytes_max)

    def _decode_arguments(self, payload: bytes) -> tuple[list[object], dict[str, object]]:
        """Return the positional and keyword arguments in a payload."""
        invocation = self._read(envelope.unpack(payload))
        return invocation.args, invocation.kwargs

    def _read(self, packed: envelope.Envelope, queue: str | None = None) -> Invocation:
        """Decode a call. If `queue` is the task's check queue, return a call of its check.

        Raises:
            InvalidTask: The task has no check function.
            InvalidArguments: The arguments do not match the function.
            UnreadablePayload: The payload was not written for this task.
        """
        extras, policy, arguments = packed.extras, self._policy, self._arguments
        if extras.is_json:
            is_mine = packed.name in (self.name, f"{self._module}.{self.name}")
        else:
            is_mine = packed.name == self.name and extras.serializer == self.serializer.name
        if not is_mine:
            raise UnreadablePayload(
                f"the payload is for task {packed.name!r} in the format {extras.serializer!r}; "
                f"this is task {self.name!r}, which reads {self.serializer.name!r}"
            )
        skipped = 0 if extras.takes is None else 1
        read = bytes if extras.serializer == MSGPACK else envelope.wrapped_argument
        call = envelope.with_details(packed)
        named = {key: read(raw) for key, raw in call.kwargs.items()} if call.kwargs else {}
        encoded = CallArguments([*map(read, call.args)], named, skipped)
        try:
            args, kwargs = arguments.decode(
                encoded, extras.is_json, extras.json_places, extras.names
            )
        except InvalidArguments as error:
            # The decoder may quote an argument that only the producer declared as secret.
            given = {key: read(raw) for key, raw in packed.kwargs.items()}
            stored = _values_at(extras.secret, [*map(read, packed.args)], given)
            texts = [extras.exact.get(place) for place in extras.secret]
            mask = SecretMask([*map(json_value, stored), *texts])
            raise InvalidArguments(mask.text(error.message), error.argument) from None
        secrets = NO_SECRETS
        if extras.secret or arguments.secret_names:
            places = [*extras.secret, *arguments.secret_places(encoded)]
            values = _values_at(places, args, kwargs)
            secrets = SecretMask([*values, *arguments.secret_defaults()])
        timeout_ms = policy.timeout_ms if extras.timeout_ms is None else extras.timeout_ms or None
        has_backoff = extras.has_backoff or (policy.has_backoff and not extras.is_json)
        is_check = bool(policy.forwarded) and queue is not None and queue == policy.check_queue
        if is_check and self._checker is None:
            self._validate()
        task = self._checker if is_check and self._checker is not None else self
        return Invocation(
            task,
            args,
            kwargs,
            extras.headers,
            timeout_ms,
            has_backoff,
            skipped,
            is_check,
            secrets,
            (),
            extras.timeout_ms,
            extras.secret,
            packed,
        )

    def _encode_result(self, value: object, run: Running | None = None) -> bytes | None:
        """Encode a result, or raise UnstorableResult. None stays None."""
        return self._arguments.encode_result(value, self._declarer._codecs.result_bytes_max, run)

    def _decode_result(self, stored: bytes | None) -> R:
        """Decode a result by the return annotation, or raise UnreadableResult."""
        return cast(R, self._arguments.decode_result(stored))


class SyncTask(Task[P, R]):
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function directly, without the cluster."""
        return cast(R, self.function(*args, **kwargs))


class AsyncTask(Task[P, R]):
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Return the function's coroutine, without using the cluster."""
        return cast("Coroutine[Any, Any, R]", self.function(*args, **kwargs))


def _values_at(
    places: Collection[int | str], args: Sequence[R], kwargs: Mapping[str, R]
) -> list[R]:
    return [value for place, value in (*enumerate(args), *kwargs.items()) if place in places]


def _execution(name: str, declared: str, is_async: bool) -> ExecutionKind:
    possible = ["async"] if is_async else ["thread", "process"]
    if declared == "auto":
        declared = possible[0]
    if declared in possible:
        return cast(ExecutionKind, declared)
    if declared not in ("async", "thread", "process"):
        raise InvalidTask(
            f"task {name!r}: execution is {declared!r}; expected auto, async, thread or process"
        )
    kind = "async def, which runs on the loop" if is_async else "def, which would block the loop"
    raise InvalidTask(f"task {name!r} cannot have execution={declared!r}: its function is {kind}")
