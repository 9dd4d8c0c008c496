"""The App: tasks by name, and how to reach the cluster."""

import builtins
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property
from importlib import import_module
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar, Unpack, overload

from raftq.client.arguments.error_messages import either
from raftq.client.arguments.ids import AnyId, task_uuid
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.task_options import TaskKeywords
from raftq.client.arguments.times import Duration
from raftq.client.methods.settings import MissedName, OverlapName
from raftq.protocol.options import Backoff
from raftq.worker.apps.backoff import pause_ms
from raftq.worker.apps.builtin_tasks import join, when_failed
from raftq.worker.apps.declarations import Declarations, shared
from raftq.worker.apps.discovery import TaskModules
from raftq.worker.apps.registry import is_cell_run_again
from raftq.worker.apps.schedules import DeclaredSchedule, ScheduleDecorator, sync_schedules, timing
from raftq.worker.apps.topics import Topic, sync_bindings
from raftq.worker.errors import InvalidTask, TimeLimitExceeded
from raftq.worker.hooks import Hook
from raftq.worker.jobs.connections import ClusterConnection
from raftq.worker.jobs.job import Completing, Job, agather, gather
from raftq.worker.serialising import envelope
from raftq.worker.serialising.serializer import MsgpackSerializer, Serializer
from raftq.worker.tasks.drafts import Draft, around_sending, enqueue_drafts
from raftq.worker.tasks.flows import JOIN, WHEN_FAILED, Chain, Flow, Group, Single
from raftq.worker.tasks.task import SyncTask, Task

if TYPE_CHECKING:
    from raftq.worker.testing.session import Testing

P = ParamSpec("P")
R = TypeVar("R")
DEFAULT_BACKOFF: Final = Backoff()
"""A second after the first failure, then twice as long each time, up to ten minutes."""
_BUILTIN_EXCEPTIONS: Final = tuple(
    kind
    for kind in vars(builtins).values()
    if isinstance(kind, type) and issubclass(kind, Exception)
)


class App(Declarations, ClusterConnection):
    """Tasks that belong together, and the cluster that keeps them.

    Args:
        addresses: Any nodes, as `AsyncClient` takes them. Without them `RAFTQ_ADDRESSES` counts
            when the App is first used.
        token: See `AsyncClient`; without it `RAFTQ_TOKEN` or `RAFTQ_TOKEN_FILE` counts.
        tls_ca: See `AsyncClient`; without it `RAFTQ_TLS_CA` counts.
        serializer: Stores arguments and results.
        hooks: Called around every enqueue and every run.
        remote_exceptions: Classes of which `TaskFailed.cause` may be, beside Python's own and
            `TimeLimitExceeded`.
        timeout: How long a call to the cluster may take.
        connect_timeout: How long it may take if no node can be reached at all; waiting for the
            name server does not count.
        backoff: The pauses before retries of tasks that say nothing of their own; with None the
            setting of the queue counts.
        version: Of the App's code, like a release or a commit; `raftq worker list` shows it.
    """

    def __init__(
        self,
        addresses: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        tls_ca: str | os.PathLike[str] | None = None,
        serializer: Serializer | None = None,
        hooks: Sequence[Hook] = (),
        remote_exceptions: Iterable[type[Exception]] = (),
        timeout: Duration = 10.0,
        connect_timeout: Duration = 3.0,
        backoff: BackoffText | None = DEFAULT_BACKOFF,
        version: str | None = None,
    ) -> None:
        Declarations.__init__(self, serializer or MsgpackSerializer())
        ClusterConnection.__init__(self, addresses, token, tls_ca, timeout, connect_timeout)
        self.version: Final = str(version or "")
        self.hooks: Final = tuple(hooks)
        self.remote_exceptions: Final = (
            *remote_exceptions,
            TimeLimitExceeded,
            *_BUILTIN_EXCEPTIONS,
        )
        self.backoff: Final = None if backoff is None else backoff_of(backoff)
        """The pauses before retries of tasks that say nothing of their own."""
        self._schedules: dict[str, DeclaredSchedule] = {}
        self.schedules: Final[Mapping[str, DeclaredSchedule]] = MappingProxyType(self._schedules)
        """Every schedule by its name."""
        self.customs: Final[list[TaskModules]] = []
        """Which modules a worker looks for; see `autodiscover`."""
        shared.join(self, self._registry)
        for hook in self.hooks:
            if hasattr(hook, "attach"):  # A hook need not be made of `Hook`.
                hook.attach(self)

    @property
    def owner(self) -> "App":
        """Itself."""
        return self

    def autodiscover(self, packages: Iterable[str] | None = None, module: str = "tasks") -> None:
        """Have workers import the module `tasks` of packages that have one.

        Args:
            packages: Their names; those of Django's installed apps unless given.
            module: What it is called.
        """
        self.customs.append(TaskModules(None if packages is None else tuple(packages), module))

    def meant(self, packed: envelope.Envelope) -> Task[..., Any]:
        """See `Declarations`; an App also has the tasks that flows need."""
        return self._builtin_tasks.get(packed.name) or self._registry.meant(packed)

    @property
    def builtin_tasks(self) -> Mapping[str, Task[..., Any]]:
        """The tasks that flows need between those of their authors, by name."""
        return self._builtin_tasks

    @cached_property
    def _builtin_tasks(self) -> Mapping[str, Task[..., Any]]:
        plain = MsgpackSerializer()
        return {
            JOIN: SyncTask(self, join, {"name": JOIN}, self.serializer),
            WHEN_FAILED: SyncTask(self, when_failed, {"name": WHEN_FAILED}, plain),
        }

    # ------------------------------------------------------------ schedules

    def schedule(
        self,
        cron: str | None = None,
        *,
        every: Duration | None = None,
        timezone: str = "UTC",
        missed: MissedName = "one",
        overlap: OverlapName = "allow",
        jitter: Duration = 0,
        name: str | None = None,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] = MappingProxyType({}),
        tz: str | None = None,
        catch_up: MissedName | None = None,
    ) -> ScheduleDecorator:
        """Have the cluster enqueue a task again and again: `@app.schedule(…)` above `@app.task`.

        Workers tell the cluster when they start; each tick then enqueues one task, whatever nodes,
        workers and producers are there. The task's own policies count, but for its delay.

        Args:
            cron: Minute, hour, day of the month, month, day of the week.
            every: The time between two; either this or `cron`.
            timezone: The time zone of `cron`, as the IANA names it.
            missed: What if ticks passed while the cluster was down: `skip`, `one` or `all`.
            overlap: What if the task of the tick before is not over: `allow`, `skip` or `replace`.
            jitter: Up to how much later a task may start.
            name: Of the schedule; the task's unless given.
            args: The task's arguments, each time the same.
            kwargs: The same by name.
            tz: Another name of `timezone`.
            catch_up: Another name of `missed`.

        Raises:
            InvalidTask: It cannot work as declared.
        """
        timezone = either("timezone", timezone, "tz", tz, "UTC")
        missed = either("missed", missed, "catch_up", catch_up, "one")
        when = timing(cron, every, timezone, missed, overlap, jitter)
        return ScheduleDecorator(self, name, when, args, kwargs)

    def add_schedule(self, declared: DeclaredSchedule) -> None:
        """Take note of a schedule; `schedule` is the same for decorators."""
        other = self._schedules.get(declared.name)
        if other is not None and not is_cell_run_again(other.task, declared.task):
            raise InvalidTask(
                f"two schedules are named {declared.name!r}; give one of them another name, like "
                "@app.schedule(…, name='…')"
            )
        self._schedules[declared.name] = declared

    def sync_schedules(self) -> list[str]:
        """Tell the cluster of the schedules, as workers do when they start.

        Returns:
            The names of those that were different before.

        Raises:
            InvalidRequest: The cluster refuses one; the text says which and why.
        """
        declared = list(self.schedules.values())
        return self.access.run(lambda client: sync_schedules(client, declared))

    async def async_schedules(self) -> list[str]:
        """Do what `sync_schedules` does."""
        return await sync_schedules(await self.access.client(), list(self.schedules.values()))

    # ------------------------------------------------------------ topics

    def topic(self, topic: str, /, **options: Unpack[TaskKeywords]) -> Topic:
        """Return a topic to `publish` on with options, which go before those of its listeners."""
        return Topic(self, topic, options)

    def publish(self, topic: str, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Have each task called that listens to a topic, in any App; return their jobs."""
        return self.topic(topic).publish(*args, **kwargs)

    async def apublish(self, topic: str, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Do what `publish` does."""
        return await self.topic(topic).apublish(*args, **kwargs)

    def sync_bindings(self) -> None:
        """Tell the cluster which tasks listen, as workers do when they start."""
        self.access.run(lambda client: sync_bindings(client, self.tasks))

    # ------------------------------------------------------------ flows

    @overload
    def chain(self, last: Single[R], /) -> Chain[R]: ...
    @overload
    def chain(self, first: Flow[Any], last: Single[R], /) -> Chain[R]: ...
    @overload
    def chain(self, first: Flow[Any], second: Flow[Any], last: Single[R], /) -> Chain[R]: ...
    @overload
    def chain(
        self, first: Flow[Any], second: Flow[Any], third: Flow[Any], last: Single[R], /
    ) -> Chain[R]: ...
    @overload
    def chain(
        self,
        first: Flow[Any],
        second: Flow[Any],
        third: Flow[Any],
        fourth: Flow[Any],
        fifth: Flow[Any],
        /,
        *more: Flow[Any],
    ) -> Chain[Any]: ...
    def chain(self, *work: Flow[Any]) -> Chain[Any]:
        """Return a flow of steps one after the other: each gets the result of the one before.

        It is the first argument; behind a group it is the list of the results. If a step does not
        succeed, those after it are cancelled, unless their task says otherwise
        (`on_parent_failure`).

        Args:
            work: Steps (`task.s(…)`), groups and chains; the last has one result.

        Raises:
            InvalidRequest: The last one is a group.
        """
        return Chain(work)

    def group(self, members: Iterable[Single[R]]) -> Group[R]:
        """Return a flow of steps or chains beside each other; `group.join(step)` goes on.

        There may be none: then a join gets an empty list.

        Raises:
            InvalidRequest: There are more than one call can enqueue.
        """
        return Group(members, self)

    # ------------------------------------------------------------ enqueueing and results

    def enqueue_many(self, drafts: Sequence[Draft[R]]) -> list[Job[R]]:
        """Enqueue drafts, all or none, and return their jobs in order.

        Raises:
            PayloadTooLarge: They are more than one call may carry.
            OutcomeUnknown: Some may be enqueued; repeating it with the same drafts is harmless.
            RaftqError: See docs/reference/errors.md.
        """
        with around_sending(self, *(draft.queue for draft in drafts)):
            return self.access.run(lambda client: enqueue_drafts(client, drafts))

    async def aenqueue_many(self, drafts: Sequence[Draft[R]]) -> list[Job[R]]:
        """Do what `enqueue_many` does."""
        with around_sending(self, *(draft.queue for draft in drafts)):
            return await enqueue_drafts(await self.access.client(), drafts)

    def job(self, id: AnyId) -> Job[object]:
        """Return the job of a task that was enqueued elsewhere; `task.job(id)` knows its type."""
        return Job(self, task_uuid(id), self._decode_any)

    def gather(self, jobs: Iterable[Job[R]], timeout: Duration | None = None) -> list[R]:
        """Wait for all jobs and return their results in order; see `Job.result` for errors.

        The first failure that is seen is raised at once; the other tasks go on.
        """
        return gather(self.access, jobs, timeout)

    async def agather(self, jobs: Iterable[Job[R]], timeout: Duration | None = None) -> list[R]:
        """Do what `gather` does."""
        return await agather(self.access, jobs, timeout)

    def as_completed(
        self, jobs: Iterable[Job[R]], timeout: Duration | None = None
    ) -> Completing[R]:
        """Return an iterable of the jobs as they end, for `for` and for `async for`.

        A job that has ended, in whatever way, is yielded; its `result` returns or raises at once.
        If some have not ended in time, the iteration raises ResultTimeout.
        """
        return Completing(self.access, jobs, timeout)

    def pause_ms(self, attempt: int) -> int | None:
        """Return the pause before a retry that the App asks for; None leaves it to the queue."""
        return None if self.backoff is None else pause_ms(self.backoff, attempt)

    @cached_property
    def _decode_any(self) -> Callable[[bytes | None], object]:
        decode = self.serializer.decoder(Any)
        return lambda stored: None if stored is None else decode(stored)

    # ------------------------------------------------------------ testing

    def testing(self, start: datetime | None = None) -> "Testing":
        """Return a test mode, for `with` or `async with`: a cluster in memory, driven by hand.

        Meanwhile all that goes through this App reaches that cluster. See docs/howto/testing.md.

        Args:
            start: Wall time at first, with a time zone; the real one by default.
        """
        session = import_module("raftq.worker.testing.session")  # Which is built on this.
        testing: Testing = session.Testing(self, start)
        return testing

    def run_without_cluster(self) -> None:
        """Run tasks in this process from now on, one after the other: for a debug server.

        They are in memory only, and lost when the process ends. No cluster and no `raftq worker` is
        needed, and none is asked. Call it once, where the server starts.
        """
        import_module("raftq.worker.testing.without_cluster").WithoutCluster(self).start()
