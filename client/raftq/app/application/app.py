"""The App, which is the entry point for declaring and enqueueing tasks."""

import builtins
import os
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, tzinfo
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Self, TypeVar, Unpack, cast, overload

from raftq._aliases import released_names
from raftq.app.application import schedules
from raftq.app.application.builtin_tasks import join_for, when_failed
from raftq.app.application.declarations import Declarations, is_interactive_redefinition, shared
from raftq.app.application.schedules import DeclaredSchedule, SavedSchedule, ScheduleDecorator
from raftq.app.application.topics import Topic, sync_bindings
from raftq.app.codecs.client import with_codecs
from raftq.app.codecs.encryption import Encrypt
from raftq.app.codecs.offloading import Offload
from raftq.app.codecs.payloads import decode_payload
from raftq.app.codecs.pipeline import Codecs, is_encoded
from raftq.app.codecs.texts import decode_text
from raftq.app.deployment_check import files
from raftq.app.deployment_check.replayer import ReplayFinding
from raftq.app.errors import InvalidTask, TimeLimitExceeded
from raftq.app.hooks import Hook, warn_of_async_methods
from raftq.app.jobs.connections import Connections, warn_once_that_prefix_is_ignored
from raftq.app.jobs.job import Completing, Job, agather, gather
from raftq.app.serialization import envelope
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.value_types import decode_untyped
from raftq.app.tasks.drafts import Draft, around_sending
from raftq.app.tasks.flows import JOIN, WHEN_FAILED, Chain, Flow, Group, Single
from raftq.app.tasks.placement import HOME_ONLY, Placement, Spreading, spread_queues
from raftq.app.tasks.retry_rules import pause_ms
from raftq.app.tasks.task import Invocation, SyncTask, Task
from raftq.app.testing.session import Testing
from raftq.app.testing.without_cluster import WithoutCluster
from raftq.client.arguments.error_messages import either
from raftq.client.arguments.ids import AnyId, task_uuid
from raftq.client.arguments.iterables import in_order, listed, strings
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.task_options import TaskKeywords
from raftq.client.arguments.times import Duration, milliseconds, seconds
from raftq.client.arguments.user_warnings import warn_caller
from raftq.client.async_client import AsyncClient
from raftq.client.blocking_client import Client
from raftq.client.methods.settings import MissedName, OverlapName
from raftq.client.transport.credentials import default_addresses, first_ca, url_credentials
from raftq.client.transport.urls import parse_url
from raftq.protocol.cron_syntax import portable_cron, step_warning
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.options import Backoff, Schedule
from raftq.protocol.vocabulary import one_of

R = TypeVar("R")
DEFAULT_BACKOFF: Final = Backoff()
"""One second after the first failure, then doubling up to ten minutes."""
_BUILTIN_EXCEPTIONS: Final = tuple(
    kind
    for kind in vars(builtins).values()
    if isinstance(kind, type) and issubclass(kind, Exception)
)


class _DiscoveryRule(NamedTuple):
    packages: Sequence[str] | None
    """None selects Django's installed apps."""
    module: str


@released_names(
    "access add_schedule builtin_tasks declare discovery_rules named owner pause_ms read",
    "read_packed resolve_task spreading",
    customs="_discovery_rules",
    meant="_resolve_task",
)
class App(Declarations):
    """A set of tasks and the connection to the cluster that stores them.

    An App connects on first use. Threads, event loops, forked processes and signal handlers can
    share it. Its connections are closed at exit and at the end of `asyncio.run`. If you stop an
    event loop in another way, call `await app.aclose()` first.

    Example:
        >>> app = App("127.0.0.1:7601")
        >>> @app.task
        ... def add(x: int, y: int) -> int:
        ...     return x + y
        >>> with app.testing() as testing:
        ...     job = add.enqueue(1, 2)
        ...     _ = testing.run_pending()
        ...     job.result()
        3

    Args:
        addresses: The addresses of one or more nodes, or a cluster URL. This is not a name: an App
            has none. Defaults to `RAFTQ_ADDRESSES` at first use, or else to a local cluster.
        token: The API token. Defaults to `RAFTQ_TOKEN` or `RAFTQ_TOKEN_FILE`.
        tls_ca: The CA certificate file for TLS. Defaults to `RAFTQ_TLS_CA`.
        serializer: Encodes arguments and results. Defaults to MessagePack.
        hooks: Called around every enqueue and every attempt. See `Hook`.
        remote_exceptions: The exception classes that `TaskFailed.cause` may recreate, in addition
            to Python's built-in ones and `TimeLimitExceeded`.
        timeout: The time limit of a request. Defaults to 10 seconds.
        connect_timeout: The time limit if no node is reachable, not counting DNS lookups. Defaults
            to 3 seconds.
        backoff: The delay before retries of tasks that have no backoff of their own. Defaults to
            one second, doubling up to ten minutes. None uses the queue's setting.
        version: A release or commit that `raftq worker list` shows. Empty by default.
        spread: The queues whose tasks may go to any Raft group of the installation. They give up
            order across groups and everything that needs a key. None by default.
        codecs: `Encrypt` and `Offload` from `raftq.codecs`, which encrypt what the App stores and
            keep large values outside the cluster. None by default.
        strict_values: Whether a value that would lose data, such as a `SecretStr` in a result, a
            step or a signal, is an error. By default it is stored and causes a warning.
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
        spread: Iterable[str] = (),
        codecs: Iterable[Encrypt | Offload] = (),
        strict_values: bool = False,
    ) -> None:
        self.spread: Final = spread_queues(spread)
        """The names of the spread queues."""
        placement: Placement = HOME_ONLY
        if self.spread:
            placement = Spreading(
                self.spread, access=lambda: self._access, new_client=self.new_async_client
            )
        super().__init__(serializer or MsgpackSerializer(), placement)
        self.strict_values = strict_values
        self._codecs = live_codecs = Codecs(listed("codecs", codecs))
        if not isinstance(addresses, str | list | tuple | None):
            addresses = listed("addresses", addresses)  # Every new client reads them.
        self.addresses: Final = addresses
        self.token: Final = token
        self.tls_ca: Final = tls_ca
        self.timeout: Final = timeout
        self.connect_timeout: Final = connect_timeout
        self._access = Connections(
            lambda: with_codecs(self._connect("app", connect_timeout), live_codecs), addresses
        )
        self.version: Final = str(version or "")
        self.hooks: Final = tuple(listed("hooks", hooks))
        self.remote_exceptions: Final = (
            *listed("remote_exceptions", remote_exceptions),
            TimeLimitExceeded,
            *_BUILTIN_EXCEPTIONS,
        )
        self.backoff: Final = None if backoff is None else backoff_of(backoff)
        self._schedules: dict[str, DeclaredSchedule] = {}
        self.schedules: Final[Mapping[str, DeclaredSchedule]] = MappingProxyType(self._schedules)
        self._discovery_rules: Final[list[_DiscoveryRule]] = []
        self._builtin_tasks: Final[Mapping[str, Task[..., Any]]] = {
            JOIN: SyncTask(self, join_for(self.serializer), {"name": JOIN}, self.serializer),
            WHEN_FAILED: SyncTask(self, when_failed, {"name": WHEN_FAILED}, MsgpackSerializer()),
        }
        """The internal tasks of workflows by name. Only a join handles the user's values."""
        shared.join(self, self._registry)
        for hook in self.hooks:
            warn_of_async_methods(hook)
            if hasattr(hook, "attach"):  # A hook does not have to subclass `Hook`.
                hook.attach(self)

    @property
    def _owner(self) -> App:
        return self

    @property
    def _spreading(self) -> Placement | None:
        """Only the released name `spreading` needs this."""
        return self._placement if self.spread else None

    def autodiscover(self, packages: Iterable[str] | None = None, module: str = "tasks") -> None:
        """Make workers import the task module of each package that has one.

        Args:
            packages: The package names. Defaults to Django's installed apps.
            module: The name of the module in each package. Defaults to "tasks".
        """
        names = None if packages is None else tuple(strings("packages", packages))
        self._discovery_rules.append(_DiscoveryRule(names, module))

    def _read(self, payload: bytes, queue: str | None = None) -> Invocation:
        """Decode a payload that was leased from `queue`.

        Raises:
            UnreadablePayload: An App did not write the payload.
            UnknownTaskName: This App has no such task.
            InvalidArguments: The arguments do not match the task's function.
        """
        return self._read_packed(envelope.unpack(payload), queue)

    def _read_packed(self, packed: envelope.Envelope, queue: str | None = None) -> Invocation:
        return self._resolve_task(packed)._read(packed, queue)

    def _resolve_task(self, packed: envelope.Envelope) -> Task[..., Any]:
        """Return the task that an envelope addresses, or raise UnknownTaskName."""
        return self._builtin_tasks.get(packed.name) or self._registry.resolve_task(packed)

    def _named(self, name: str) -> Task[..., Any]:
        """Return the only task with this name, or raise UnknownTaskName."""
        return self._registry.named(name)

    # ------------------------------------------------------------ schedules

    def schedule(
        self,
        cron: str | None = None,
        *,
        every: Duration | None = None,
        timezone: str | tzinfo = "UTC",
        missed: MissedName = "one",
        overlap: OverlapName = "allow",
        jitter: Duration = 0,
        name: str | None = None,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] = MappingProxyType({}),
        paused: bool | None = None,
        tz: str | None = None,
        catch_up: MissedName | None = None,
    ) -> ScheduleDecorator:
        """Enqueue a task periodically. Write this decorator above `@app.task`.

        Workers register the schedules when they start. The cluster then enqueues one task per tick,
        however many workers there are. The task's own options apply, except `delay`, and
        `current().scheduled_at` is the time of its tick. To create a schedule at run time instead,
        call `app.schedule(…, name=…).save(task, *args, **kwargs)`.

        Changing the task or its arguments keeps the pending tick; new timing starts with its first
        future tick. With `overlap="replace"`, the previous task continues if the new one is
        rejected, for example because its unique key is taken. The encoded arguments may have 64
        KiB.

        Example:
            >>> @app.schedule(every="5m")
            ... @app.task
            ... def clean_up() -> None: ...
            >>> app.sync_schedules()
            ['clean_up']
            >>> testing.advance("5m")
            >>> [run.name for run in testing.run_pending()]
            ['clean_up']

        Args:
            cron: A cron expression such as "0 9 * * 1-5". Pass either this or `every`.
            every: The interval between ticks.
            timezone: The IANA time zone of `cron`, as a name or a `ZoneInfo`. Defaults to "UTC".
            missed: How many ticks to catch up after an outage: "skip", "one" (default) or "all".
            overlap: What to do if the previous tick's task has not finished: "allow" (default),
                "skip" or "replace".
            jitter: The maximum extra delay of each task. Defaults to 0.
            name: The schedule's name in the cluster. Defaults to the task's name, or to
                `NAME.QUEUE` if a service with another queue already has a schedule of that name.
            args: The task's positional arguments on every tick.
            kwargs: The task's keyword arguments on every tick.
            paused: Whether `save` pauses or resumes the schedule. By default it does neither.
            tz: An alias of `timezone`.
            catch_up: An alias of `missed`.

        Raises:
            InvalidTask: An argument is invalid, or another schedule has the same name.
        """
        timezone = either("timezone", str(timezone), "tz", tz, "UTC")
        missed = either("missed", missed, "catch_up", catch_up, "one")
        if (cron is None) == (every is None):
            raise InvalidTask(
                "a schedule needs either cron='0 9 * * 1-5' or every='5m', but not both"
            )
        try:
            missed = one_of(MissedRuns, missed, "choice of missed")
            overlap = one_of(Overlap, overlap, "choice of overlap")
        except InvalidRequest as error:
            raise InvalidTask(f"a schedule: {error}") from None
        every_ms = None if every is None else milliseconds(every)
        if warning := step_warning(cron):
            warn_caller(warning)
        cron = None if cron is None else portable_cron(cron)  # The leader may be an older node.
        timing = Schedule("", b"", cron, timezone, every_ms, missed, overlap, milliseconds(jitter))
        args = tuple(in_order("args", args))
        return ScheduleDecorator(self, name, timing, args, kwargs, paused)

    def _add_schedule(self, declared: DeclaredSchedule) -> None:
        """Register a schedule. `schedule` is the decorator form."""
        other = self._schedules.get(declared.name)
        if other is not None and not is_interactive_redefinition(other.task, declared.task):
            raise InvalidTask(
                f"two schedules are named {declared.name!r}; rename one, for example with "
                "@app.schedule(…, name='…')"
            )
        self._schedules[declared.name] = declared

    def sync_schedules(self) -> list[str]:
        """Send the schedules to the cluster as a worker does, and return the changed ones' names.

        Raises:
            InvalidRequest: The cluster rejected a schedule.
            Conflict: A schedule that was saved at run time has one of the names.
        """
        declared = list(self.schedules.values())
        return self._access.run(lambda client: schedules.sync_schedules(client, declared))

    async def async_schedules(self) -> list[str]:
        """Async version of `sync_schedules`."""
        client = await self._access.client()
        return await schedules.sync_schedules(client, list(self.schedules.values()))

    def saved_schedule(self, name: str) -> SavedSchedule | None:
        """Return a saved schedule or None. Raise `Conflict` for one that this App did not save."""
        return self._access.run(lambda client: schedules.read_saved(client, self, name))

    async def asaved_schedule(self, name: str) -> SavedSchedule | None:
        """Async version of `saved_schedule`."""
        return await schedules.read_saved(await self._access.client(), self, name)

    def saved_schedules(self, prefix: str = "") -> list[SavedSchedule]:
        """Return this App's saved schedules whose names start with `prefix`, sorted by name."""
        return self._access.run(lambda client: schedules.read_all_saved(client, self, prefix))

    async def asaved_schedules(self, prefix: str = "") -> list[SavedSchedule]:
        """Async version of `saved_schedules`."""
        return await schedules.read_all_saved(await self._access.client(), self, prefix)

    def delete_schedule(self, name: str) -> bool:
        """Delete a `saved_schedule`, but not its tasks, and return whether it existed."""
        return self._access.run(lambda client: schedules.delete_saved(client, self, name))

    async def adelete_schedule(self, name: str) -> bool:
        """Async version of `delete_schedule`."""
        return await schedules.delete_saved(await self._access.client(), self, name)

    # ------------------------------------------------------------ topics

    def topic(self, topic: str, /, **options: Unpack[TaskKeywords]) -> Topic:
        """Return a topic that publishes with `options`, which override those of its listeners."""
        return Topic(self, topic, options)

    def publish(self, topic: str, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Enqueue a call of every task, in any App, that listens to `topic`, and return the jobs.

        The other arguments are passed to the listeners. Either all calls are enqueued or none.

        The payload is stored once, but counts towards the quota of each queue. A `Secret` argument
        is masked in listings only if this App also declares the listener. Unique and order keys get
        a suffix for each listener, as in "43@queue/task"; limit and fair keys do not. With
        `confirm_within`, each copy must be confirmed separately.

        Example:
            >>> @app.task(on="order.*")
            ... def audit(order_id: int) -> int:
            ...     return order_id
            >>> jobs = app.publish("order.paid", 7)
            >>> _ = testing.run_pending()
            >>> app.gather(jobs)
            [7]
        """
        return self.topic(topic).publish(*args, **kwargs)

    async def apublish(self, topic: str, /, *args: object, **kwargs: object) -> list[Job[object]]:
        """Async version of `publish`."""
        return await self.topic(topic).apublish(*args, **kwargs)

    def sync_bindings(self) -> None:
        """Bind the listening tasks to their topics, as a worker does when it starts."""
        self._access.run(lambda client: sync_bindings(client, self.tasks))

    # ------------------------------------------------------------ workflows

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
    @overload
    def chain(self, work: Iterable[Flow[Any]], /) -> Chain[Any]: ...
    def chain(self, *work: Any) -> Chain[Any]:
        """Return a workflow that runs its parts in order. `a.s() | b.s()` is a shorthand.

        Each task receives the previous result as its first argument; after a group, that is the
        list of results. If a task does not succeed, the later tasks are cancelled unless their
        `on_parent_failure` option specifies otherwise.

        Example:
            >>> job = app.chain(add.s(1, 2), add.s(10)).enqueue()
            >>> _ = testing.run_pending()
            >>> job.result()
            13

        Args:
            work: Signatures (`task.s(…)`), groups and chains, as separate arguments or as one list.

        Raises:
            InvalidRequest: A part is not a workflow, or the chain is empty or ends with a group.
        """
        if len(work) == 1 and isinstance(work[0], Iterable):
            return Chain(in_order("work", cast("Iterable[Flow[Any]]", work[0])))
        return Chain(work)

    def group(self, members: Iterable[Single[R]] | Single[R] = (), *more: Single[R]) -> Group[R]:
        """Return a workflow whose members run in parallel.

        Enqueueing a group returns a list of jobs. `group.join(task.s())` passes the list of results
        to a final task. A group may be empty.

        Example:
            >>> jobs = app.group(add.s(1, 2), add.s(3, 4)).enqueue()
            >>> _ = testing.run_pending()
            >>> app.gather(jobs)
            [3, 7]

        Args:
            members: An iterable of signatures and chains, or the first of them.
            more: The other members, if they are passed as separate arguments.

        Raises:
            InvalidRequest: A member is not a signature or chain, or the group is too large.
        """
        first = members if isinstance(members, Iterable) else [members]
        return Group([*first, *more], self)

    # ------------------------------------------------------------ enqueueing and results

    def enqueue_many(self, drafts: Iterable[Draft[R]]) -> list[Job[R]]:
        """Enqueue drafts atomically and return their jobs in the same order.

        All drafts are sent in one request, even if they are for different queues.

        Example:
            >>> len(app.enqueue_many([add.draft(n, n) for n in range(3)]))
            3

        Raises:
            PayloadTooLarge: The drafts exceed the size limit of one request.
            OutcomeUnknown: They may have been enqueued. It is safe to retry with the same drafts.
        """
        batch = listed("drafts", drafts)
        has_new_id = any(draft._has_new_id for draft in batch)
        with around_sending(self, *(draft.queue for draft in batch), has_new_id=has_new_id):
            return self._access.run(lambda client: self._placement.send_many(client, batch))

    async def aenqueue_many(self, drafts: Iterable[Draft[R]]) -> list[Job[R]]:
        """Async version of `enqueue_many`."""
        batch = listed("drafts", drafts)
        has_new_id = any(draft._has_new_id for draft in batch)
        with around_sending(self, *(draft.queue for draft in batch), has_new_id=has_new_id):
            return await self._placement.send_many(await self._access.client(), batch)

    def job(self, id: AnyId) -> Job[object]:
        """Return the job for a task id. Use `task.job(id)` to decode the result by its type."""
        return Job(self, task_uuid(id), partial(decode_untyped, self.serializer))

    def gather(self, jobs: Iterable[Job[R]], timeout: Duration | None = None) -> list[R]:
        """Wait up to `timeout` (unlimited by default) for all jobs, and return their results in
        order.

        This raises the same errors as `Job.result`. The first failure is raised immediately, and
        the other tasks keep running.
        """
        return gather(self._access, jobs, timeout)

    async def agather(self, jobs: Iterable[Job[R]], timeout: Duration | None = None) -> list[R]:
        """Async version of `gather`."""
        return await agather(self._access, jobs, timeout)

    def as_completed(
        self, jobs: Iterable[Job[R]], timeout: Duration | None = None
    ) -> Completing[R]:
        """Yield jobs as they finish, successfully or not. Iterate with `for` or `async for`.

        Raises:
            ResultTimeout: Some jobs did not finish within `timeout`, which is unlimited by default.
        """
        return Completing(self._access, listed("jobs", jobs), timeout)

    @overload
    def decode(self, stored: str) -> str: ...
    @overload
    def decode(self, stored: bytes) -> bytes: ...
    def decode(self, stored: str | bytes) -> str | bytes:
        """Undo the App's codecs for something that a low-level client or the history returned.

        That may be an error, a log, a payload or a serialized value. Anything that is not encoded
        is returned as it is. This blocks while it loads an offloaded value.

        Example:
            >>> app.decode("ValueError: not encrypted")
            'ValueError: not encrypted'

        Raises:
            UndecodableValue: The key or the codec is missing, or the value is changed or missing.
            StoreUnavailable: The store of offloaded values is unavailable.
        """
        if isinstance(stored, str):
            return decode_text(self._codecs, stored)
        if is_encoded(stored):
            return self._codecs.decode(stored)
        return decode_payload(self._codecs, stored)

    def _pause_ms(self, attempt: int) -> int | None:
        """Return the App's backoff after a failed attempt, or None to use the queue's setting."""
        return None if self.backoff is None else pause_ms(self.backoff, attempt)

    # ------------------------------------------------------------ testing

    def testing(self, start: datetime | None = None, *, realistic: bool = False) -> Testing:
        """Return a context manager in which this App uses an in-memory cluster. See `Testing`.

        Args:
            start: The initial wall time, with a time zone. Defaults to the current time.
            realistic: Whether time limits, rates, schedules, the App's default backoff and all
                hooks apply, as they do on a worker. Defaults to False.
        """
        return Testing(self, start, realistic=realistic)

    def replay(
        self,
        source: Job[Any] | str | os.PathLike[str],
        *,
        notices: bool = False,
        stand_ins: Mapping[str, object] = MappingProxyType({}),
        timeout: Duration = files.TIMEOUT_SECONDS,
    ) -> list[ReplayFinding]:
        """Return the problems that a stored task would have with this App's code. Use it in tests.

        A task with records is replayed up to its wait or its first new step, which does not run.
        Any other task is only decoded. Meanwhile no thread can reach a cluster through this App.

        Example:
            >>> app.replay(add.enqueue(1, 2))
            []

        Args:
            source: A file from `Job.save_records`, or a job, which may be that of another App.
            notices: Whether to return harmless findings too. Defaults to False.
            stand_ins: Values for the secrets that the file lists as `omitted`. By default each one
                is a fixed string or number.
            timeout: The time limit of the replay. Defaults to 30 seconds.

        Raises:
            InvalidRequest: The file is damaged, too new, or encrypted with another key.
            UnknownTask: The job's task has finished.
        """
        findings = files.replay(self, source, self.serializer, stand_ins, seconds(timeout))
        return [finding for finding in findings if notices or not finding.is_notice]

    def _save_records(
        self, job: Job[Any], path: Path, *, decrypt: bool, reveal_secrets: bool
    ) -> None:
        """Implement `Job.save_records`. A replay shows which signals need no redaction."""
        records = files.records_of(job)
        replay_report = files.check(self, records)
        files.RecordsWriter(self, decrypt, reveal_secrets).write(records, replay_report, path)

    def run_without_cluster(self) -> None:
        """Run tasks in this process from now on, one at a time, for a development server.

        No cluster or worker is needed. Tasks are kept in memory and are lost when the process
        exits. Call this once at startup.
        """
        WithoutCluster(self).start()

    # ------------------------------------------------------------ connections

    def new_client(self, name: str = "app") -> Client:
        """Return a new blocking client that the caller must close. This fails in testing mode.

        It sends and returns bytes as they are, without the App's codecs.
        """
        return Client._over(self._connect(name))

    def new_async_client(self, name: str = "app") -> AsyncClient:
        """Return a new async client that the caller must close. This fails in testing mode."""
        return self._connect(name)

    def _connect(self, name: str, connect_timeout: Duration | None = None) -> AsyncClient:
        if not self._access.is_live:
            raise InvalidRequest(
                "this App is in testing mode, where nothing touches the network: leave it before "
                "starting a worker; testing.client() is a client of the cluster in memory"
            )
        addresses = self.addresses or default_addresses(os.environ)
        url = parse_url(addresses)
        if url.prefix:
            warn_once_that_prefix_is_ignored()
        token, tls_ca = url_credentials(url, os.environ)
        return AsyncClient(
            addresses,
            timeout=self.timeout,
            name=name,
            token=self.token or token,
            tls_ca=first_ca(self.tls_ca, tls_ca),
            connect_timeout=connect_timeout,
        )

    def close(self) -> None:
        """Close the blocking client. This is idempotent, and not needed at exit."""
        self._access.close()

    async def aclose(self) -> None:
        """Close the running loop's client. This is not needed under `asyncio.run`."""
        await self._access.aclose()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._access.leave()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.aclose()
