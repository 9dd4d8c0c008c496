"""The `@app.task`, `@app.durable`, `@app.batch` and `@shared_task` decorators and their tasks."""

import inspect
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, ParamSpec, TypeVar, Unpack, overload
from weakref import WeakValueDictionary, ref

from raftq.app.codecs.pipeline import NO_CODECS
from raftq.app.errors import InvalidTask, UnknownTaskName
from raftq.app.serialization.envelope import Envelope
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.tasks.batch import AsyncBatchTask, Batching, BatchTask, SyncBatchTask
from raftq.app.tasks.functions import without_staticmethod
from raftq.app.tasks.options import TASK_OPTIONS, DeclarationOptions, checked_options
from raftq.app.tasks.patch_stages import NO_PATCHES, PatchStages, checked_stages
from raftq.app.tasks.placement import HOME_ONLY, Placement
from raftq.app.tasks.task import AsyncTask, SyncTask, Task, TaskOwner
from raftq.client.arguments.error_messages import did_you_mean
from raftq.client.arguments.times import Duration
from raftq.protocol.errors import InvalidRequest

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
_VERSION_MAX: Final = 2**63 - 1


class Registry(Mapping[str, Task[..., Any]]):
    """An App's tasks by name, and the rules for resolving a payload to a task.

    Tasks that share a name are listed as `module.name`. Functions with the same name in different
    modules are different tasks, so a payload carries the module as well as the name. The module is
    absent if an older version or another language wrote the payload, or if the task has an explicit
    name. It does not match if the function has moved or the producer declares it elsewhere. In all
    these cases the payload resolves to the only task of that name.
    """

    def __init__(self, placement: Placement) -> None:
        self._named: dict[str, list[Task[..., Any]]] = {}
        self._placement = placement
        self._batch_queues: set[str] = set()

    def add(self, task: Task[..., Any]) -> None:
        """Add a task. In an interactive session, a redefinition replaces the earlier task."""
        limit_options = None if task._limit is None else "concurrency or rate"
        try:
            self._placement.check(task.name, task._policy, limit_options)
        except InvalidRequest as error:  # The task is on a spread queue, but needs the home group.
            raise InvalidTask(error.message) from None
        is_batch = issubclass(type(task), BatchTask)
        if is_batch or task.queue in self._batch_queues:
            for declared in self.values():
                if not is_interactive_redefinition(declared, task):
                    _check_own_queue(task, declared)
        if is_batch:
            self._batch_queues.add(task.queue)
        others = self._named.setdefault(task.name, [])
        for index, other in enumerate(others):
            if is_interactive_redefinition(other, task):
                others[index] = task
                return
            both_explicit = other._module is None and task._module is None
            if both_explicit or other._home == task._home:
                raise InvalidTask(
                    f"two tasks are named {task.name!r}: {_location(other)} and {_location(task)}; "
                    "rename one, for example with @app.task(name='…')"
                )
        others.append(task)

    def resolve_task(self, packed: Envelope) -> Task[..., Any]:
        module = packed.extras.module
        for task in self._named.get(packed.name, ()):
            if task._module == module:
                return task
        return self.named(packed.name)

    def named(self, name: str) -> Task[..., Any]:
        """Return the only task with this name, or the one that has it as an explicit name."""
        task = self.get(name)
        if task is not None:
            return task
        if name in self._named:
            raise UnknownTaskName(
                f"{', '.join(listed for listed in self if listed.endswith(f'.{name}'))} are named "
                f"{name!r}, and the payload does not specify which; declare the intended one with "
                f"@app.task(name={name!r})"
            )
        raise UnknownTaskName(
            f"no task is named {name!r}{did_you_mean(name, self)}; is its module imported here, or "
            "is the producer newer than this worker?"
        )

    def __getitem__(self, key: str) -> Task[..., Any]:
        same = self._named.get(key, [])
        for task in same:
            if len(same) == 1 or task._module is None:
                return task
        module, _, name = key.rpartition(".")
        for task in self._named.get(name, ()):
            if task._module == module:
                return task
        raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        for name, same in self._named.items():
            for task in same:
                is_short = len(same) == 1 or task._module is None
                yield name if is_short else f"{task._module}.{name}"

    def __len__(self) -> int:
        return sum(map(len, self._named.values()))


def _check_own_queue(task: Task[..., Any], other: Task[..., Any]) -> None:
    """Raise InvalidTask if one of two tasks is a batch task, and they share a queue."""
    if task.queue == other.queue and any(isinstance(x, BatchTask) for x in (task, other)):
        raise InvalidTask(
            f"tasks {other.name!r} and {task.name!r} both use queue {task.queue!r}, but a batch "
            "task needs a queue of its own; give one of them another queue"
        )


def is_interactive_redefinition(old: Task[..., Any], new: Task[..., Any]) -> bool:
    """Return whether a function is being redefined in an interactive session or a notebook."""
    return hasattr(sys, "ps1") and _qualified(old) == _qualified(new)


def _qualified(task: Task[..., Any]) -> str:
    return f"{task.function.__module__}.{task.function.__qualname__}"


def _location(task: Task[..., Any]) -> str:
    code = getattr(task.function, "__code__", None)
    where = f" ({code.co_filename}:{code.co_firstlineno})" if code else ""
    return _qualified(task) + where


class Declarations:
    """A set of declared tasks with a default serializer."""

    def __init__(self, serializer: Serializer, placement: Placement = HOME_ONLY) -> None:
        self.serializer: Final = serializer
        self._placement: Final = placement
        self._codecs = NO_CODECS
        """Testing mode replaces their store."""
        self.strict_values = False
        self._registry: Final = Registry(placement)
        self.tasks: Final[Mapping[str, Task[..., Any]]] = self._registry
        """The tasks by name. Tasks that share a name are listed as `module.name`."""

    @property
    def _owner(self) -> TaskOwner:
        """The App through which these tasks are enqueued."""
        raise NotImplementedError

    @overload
    # An async def also matches the second overload, but the first match wins.
    def task(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTask[P, R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...
    @overload
    def task(
        self, function: None = None, /, **options: Unpack[DeclarationOptions]
    ) -> TaskDecorator: ...
    def task(
        self, function: Callable[..., Any] | None = None, /, **options: Any
    ) -> Task[..., Any] | TaskDecorator:
        """Register a function as a task.

        Calling the task runs it locally. Call `enqueue` to run it on a worker. Arguments and
        results are validated and decoded according to the function's annotations.

        Put other decorators below this one. If one of them supplies the function's first arguments,
        such as a database session, callers omit those arguments.

        A static method can be a task, with the two decorators in either order, and so can a bound
        method, as in `app.task(mailer.send)`. Instance and class methods cannot.

        A duration is a number of seconds, a `timedelta` or a string such as "30s". A key is a
        format string over the arguments, such as "user-{user_id}", or a function of the arguments
        that returns a string or None. Options without a stated default are unset.

        Example:
            >>> @app.task(queue="mail", max_attempts=3, timeout="30s")
            ... def send(address: str) -> str:
            ...     return f"sent to {address}"
            >>> job = send.enqueue("a@example.org")
            >>> _ = testing.run_pending()
            >>> job.result()
            'sent to a@example.org'

        Args:
            name: The task's name in payloads. Defaults to the function's name.
            queue: The queue to enqueue on. Defaults to "default".
            priority: From 0 (first) to 9. Defaults to 5.
            max_attempts: Failed attempts before the task is dead. Defaults to the queue's setting.
                `attempts_max` is an alias.
            max_crashes: Crashed attempts before the task is dead. Defaults to the queue's setting.
                `crashes_max` is an alias.
            backoff: The delay before a retry: `backoff(…)`, or a first delay that then doubles.
                Defaults to the App's backoff.
            retry_for: Retry only after these exceptions. Defaults to all exceptions.
            fail_on: Never retry after these exceptions. Both options look inside an
                `ExceptionGroup`, which is retried only if each of its exceptions would be.
            timeout: The time limit of each attempt. Unlimited by default.
            delay: The earliest start, measured from the enqueue.
            expires: The latest start, measured from the enqueue.
            execution: "async", "thread" or "process". The default, "auto", selects "async" for an
                `async def` and "thread" for a `def`.
            concurrency: The maximum number of simultaneous attempts in the whole cluster.
            rate: The maximum rate of starts in the whole cluster, such as "10/s".
            concurrency_per_key: Like `concurrency`, for the calls with one fair key. It needs
                `fair_key`, which may be None if each call sets it. Calls without a fair key share
                one such limit.
            rate_per_key: Like `rate`, for the calls with one fair key. It needs `fair_key` too.
            unique_key: At most one unfinished task has this key.
            on_conflict: What to do if the unique key is taken: "reject" (default), "existing"
                (return the other task's job) or "replace".
            unique_for: How long the unique key stays taken, even if the task finishes earlier.
            debounce: A call waits this long, and a newer call with the same key replaces it. Runs
                of one key never overlap, and a replaced call gets the result of the newer one.
            debounce_key: The calls that replace each other. Defaults to those with equal arguments.
            debounce_max: The latest start, measured from the oldest of the replaced calls. Defaults
                to ten times `debounce`.
            order_key: Tasks with this key run one at a time, in order.
            limit_key: Tasks with this key share a limit. See `Client.set_limit`. Defaults to the
                task's name if the task has a concurrency or a rate. A call opts out with None.
            fair_key: Tasks of one priority are leased fairly by this key, for example by tenant.
            on_parent_failure: What to do if a parent does not succeed: "cancel" (default), "run" or
                "wait".
            result_ttl: How long the outcome is kept. Defaults to the queue's setting.
            keep_logs: Keep the log lines of successful attempts in the history too. By default,
                only those of failed attempts are kept.
            confirm_within: Block the task until `job.confirm()`, which is due within this time.
            check_queue: The queue for tasks that were not confirmed in time. See `Task.check`.
            spread: False keeps the task in the home group although its queue is spread.
            on: Topic patterns, such as "orders.*", to listen to. See `App.publish`.
            serializer: Encodes arguments and results. Defaults to the App's serializer.
            injected: The parameters that the function's decorators supply, such as `["session"]`,
                or `[]` for none. A call passes the others. By default, they are inferred.
            consumed: The parameters before a wrapper's `*args` that it keeps for itself, or `[]`
                if it passes them all on. With this option, `injected` defaults to `[]`.

        Raises:
            InvalidTask: The function or a value is invalid, or another task has the same name.
            InvalidRequest: An option is unknown, or was passed together with its alias.
        """
        declaring = TaskDecorator(self, checked_options(options, TASK_OPTIONS, "@app.task"))
        return declaring if function is None else declaring(function)

    @overload
    def durable(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTask[P, R]: ...
    @overload
    def durable(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...
    @overload
    def durable(
        self,
        function: None = None,
        /,
        *,
        patches: Iterable[str] = (),
        retired_patches: Iterable[str] = (),
        dropped_patches: Iterable[str] = (),
        version: int = 1,
        **options: Unpack[DeclarationOptions],
    ) -> TaskDecorator: ...
    def durable(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        patches: Iterable[str] = (),
        retired_patches: Iterable[str] = (),
        dropped_patches: Iterable[str] = (),
        version: int = 1,
        **options: Any,
    ) -> Task[..., Any] | TaskDecorator:
        """Register a function as a task whose durable steps follow strict rules.

        The function's code outside of steps must do the same in every run. A replay that skips a
        recorded step, passes it other arguments or spawns other children raises `InvalidStep`
        before any new step runs. Only scalar arguments are compared, such as strings, numbers and
        dates, and none if the step is called inside an `except` block. If the task continues after
        a step has failed, and then lets the exception escape, it is dead instead of running that
        step again.

        Example:
            >>> @app.durable(queue="orders")
            ... def order(count: str) -> str:
            ...     run = current()
            ...     try:
            ...         return f"{run.step('parse', int, count)} ordered"
            ...     except ValueError:
            ...         run.sleep("pause", 0)  # The replay raises the same ValueError.
            ...         return "declined"
            >>> job = order.enqueue("many")
            >>> _ = testing.run_pending()
            >>> job.result()
            'declined'

        Args:
            patches: The names that the task passes to `Context.patched`. A task on the new branch
                of one continues only on code that declares it. Empty by default.
            retired_patches: The patches whose `if` and old branch are deleted. A task that may need
                an old branch waits for code that has it. Empty by default.
            dropped_patches: Retired patches whose names a later release removes. They no longer
                keep a task from code without the patch. Empty by default.
            version: Raising this number applies inserted, removed and reordered steps to the tasks
                in progress too, whose records are then found by name and mostly unchecked. Prefer
                `patches`, and `formerly` in `Context.options`. Defaults to 1.
            options: The options of `App.task`.

        Raises:
            InvalidTask: The function or a value is invalid, or another task has the same name.
            InvalidRequest: An option is unknown, or was passed together with its alias.
        """
        if type(version) is not int or not 1 <= version <= _VERSION_MAX:
            raise InvalidTask(
                f"version is {version!r}; it must be a whole number, 1 to {_VERSION_MAX}"
            )
        checked = checked_options(options, TASK_OPTIONS, "@app.durable")
        stages = checked_stages(patches, retired_patches, dropped_patches)
        declaring = TaskDecorator(self, checked, version, stages)
        return declaring if function is None else declaring(function)

    def batch(
        self, *, size: int = 100, wait: Duration = "200ms", **options: Unpack[DeclarationOptions]
    ) -> BatchDecorator:
        """Register a function of a list as a task that is enqueued one item at a time.

        The function returns one result per item in the same order, or None if it has no results.
        An exception in that list fails its item alone. If the function raises, the worker calls it
        again on halves of the batch to find the bad items, so it must tolerate repeated items.

        Each item is a task with its own id, retries and result, and waits in the cluster while its
        batch fills. `current().batch` has the ids of the items.

        Example:
            >>> @app.batch(size=100, wait="200ms")
            ... def measure(texts: list[str]) -> list[int | Exception]:
            ...     return [len(text) or DoNotRetry("empty") for text in texts]
            >>> jobs = [measure.enqueue("one"), measure.enqueue("three")]
            >>> _ = testing.run_pending()
            >>> app.gather(jobs)
            [3, 5]

        Args:
            size: The maximum number of items in a call, from 1 to 1,000. Defaults to 100.
            wait: How long the oldest item waits for a full batch, up to 5 minutes. Defaults to
                200 ms.
            options: The options of `App.task`. They apply to each item, except that `timeout`
                limits one call. In a key, the item is named `item`. `queue` defaults to the task's
                name, and no other task may be declared for that queue.

        Raises:
            InvalidTask: A value is invalid, the function does not take a list, or another task has
                the same name or queue.
            InvalidRequest: An option is unknown, or was passed together with its alias.
        """
        checked = checked_options(options, TASK_OPTIONS, "@app.batch")
        return BatchDecorator(self, checked, Batching.of(size, wait))

    def _declare(
        self,
        function: Callable[..., Any],
        options: DeclarationOptions,
        batching: Batching | None = None,
    ) -> Task[..., Any]:
        """Register a function as a task. `task` and `batch` are the decorator forms."""
        options = checked_options(options, TASK_OPTIONS, "a task")
        function = without_staticmethod(function)
        task: Task[..., Any]
        if batching is not None:
            is_async = inspect.iscoroutinefunction(function)
            kind = AsyncBatchTask[Any, Any] if is_async else SyncBatchTask[Any, Any]
            task = kind(self, function, options, self.serializer, batching)
        elif inspect.iscoroutinefunction(function):
            task = AsyncTask(self, function, options, self.serializer)
        else:
            task = SyncTask(self, function, options, self.serializer)
        self._register(task)
        return task

    def _register(self, task: Task[..., Any]) -> None:
        self._registry.add(task)


class TaskDecorator:
    def __init__(
        self,
        declarations: Declarations,
        options: DeclarationOptions,
        version: int = 0,
        patches: PatchStages = NO_PATCHES,
    ) -> None:
        self._declarations = declarations
        self._options = options
        self._version = version
        self._patches = patches

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> SyncTask[P, R]: ...
    def __call__(self, function: Callable[..., Any], /) -> Task[..., Any]:
        task = self._declarations._declare(function, self._options)
        task.version, task._patches = self._version, self._patches
        return task


class BatchDecorator:
    def __init__(
        self, declarations: Declarations, options: DeclarationOptions, batching: Batching
    ) -> None:
        self._declarations = declarations
        self._options = options
        self._batching = batching

    @overload
    def __call__(
        self, function: Callable[[list[T]], Coroutine[Any, Any, None]], /
    ) -> AsyncBatchTask[T, None]: ...
    @overload
    def __call__(
        self, function: Callable[[list[T]], Coroutine[Any, Any, Sequence[R | Exception]]], /
    ) -> AsyncBatchTask[T, R]: ...
    @overload
    def __call__(self, function: Callable[[list[T]], None], /) -> SyncBatchTask[T, None]: ...
    @overload
    def __call__(
        self, function: Callable[[list[T]], Sequence[R | Exception]], /
    ) -> SyncBatchTask[T, R]: ...
    def __call__(self, function: Callable[..., Any], /) -> Task[..., Any]:
        return self._declarations._declare(function, self._options, self._batching)


class SharedTasks(Declarations):
    """Tasks that libraries declare without knowing the program's App. Every App includes them."""

    def __init__(self) -> None:
        super().__init__(MsgpackSerializer())
        self._app: Callable[[], TaskOwner | None] = lambda: None
        self._registries: WeakValueDictionary[int, Registry] = WeakValueDictionary()

    @property
    def _owner(self) -> TaskOwner:
        """The most recently created App."""
        app = self._app()
        if app is None:
            raise InvalidRequest(
                "a shared task needs an App, but none has been created; import the module that "
                "creates it (in Django, from the __init__.py next to the settings)"
            )
        return app

    def _register(self, task: Task[..., Any]) -> None:
        for registry in (self._registry, *self._registries.values()):
            registry.add(task)

    def join(self, app: TaskOwner, registry: Registry) -> None:
        """Add all current and future shared tasks to an App's registry."""
        self._app, self._codecs = ref(app), app._codecs
        self.strict_values = app.strict_values
        self._registries[id(registry)] = registry
        for task in self.tasks.values():
            registry.add(task)


shared: Final = SharedTasks()
shared_task: Final = shared.task
"""Like `@app.task`, for a package that has no App. The task is added to every App."""
