"""Jobs: the handles with which a program inspects, cancels and waits for enqueued tasks."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeAlias, TypeVar
from uuid import UUID
from weakref import WeakSet

from msgspec import structs

from raftq._aliases import released_names
from raftq.app.codecs.pipeline import Codecs, escaped
from raftq.app.errors.failed_task import failure_of
from raftq.app.jobs.blocked_loop import blocked_attempts, without_deadlock
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.feeds import JobFeed
from raftq.app.jobs.run_control import current_run, waiting_for
from raftq.app.jobs.waiting import OutcomeWaiter, TaskOutcome
from raftq.app.serialization.serializer import Serializer
from raftq.app.serialization.value_types import decode_untyped, encode_signal
from raftq.client.arguments.ids import AnyId
from raftq.client.arguments.iterables import listed
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.client.direct_calls import Inline
from raftq.client.methods.steps import duplicate_listener
from raftq.client.transport.forks import after_fork
from raftq.common.paths import expand_home
from raftq.protocol import limits
from raftq.protocol.errors import Conflict, ForgottenTask, UnknownTask
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.idempotency import key_from_caller
from raftq.protocol.replies import TaskStatus, Why
from raftq.protocol.steps import ChildOutcome, StepList
from raftq.protocol.task_limits import without_unlimited_key
from raftq.protocol.upgrades import needs_newer_nodes
from raftq.protocol.wire.encoded import PREFIX

R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
_SHOWN_MAX: Final = 10
"""The maximum number of awaited task ids that are reported to the worker."""
_REPLACEMENTS_MAX: Final = 100
"""The maximum number of requests that follow replacements. Each one can skip many of them."""
_EQUIVALENTS: Final = {
    **dict.fromkeys(("get", "wait", "get_result", "wait_result"), "job.result(timeout=…)"),
    **dict.fromkeys(("ready", "done"), "job.status().finished_at is not None"),
    "successful": "job.status().state == 'done'",
    "failed": "job.status().state == 'dead'",
    "state": "job.status().state",
    "revoke": "job.cancel()",
    "task_id": "job.id",
}
"""Maps the result attributes of Celery and others to their raftq equivalents."""
_CONCURRENT_REQUESTS: Final = 100
_in_flight: Final = WeakSet[object]()
after_fork(_in_flight.clear)
Sender: TypeAlias = Callable[[AsyncClient], Coroutine[Any, Any, R]]
_COUNTING: Final = threading.RLock()


class JobOwner(Protocol):
    """The part of an App that a job needs."""

    @property
    def _access(self) -> Connections: ...

    @property
    def _codecs(self) -> Codecs: ...

    @property
    def serializer(self) -> Serializer: ...

    @property
    def strict_values(self) -> bool: ...

    @property
    def remote_exceptions(self) -> Iterable[type[Exception]]: ...

    def job(self, id: AnyId) -> "Job[object]": ...
    def _save_records(
        self, job: "Job[Any]", path: Path, *, decrypt: bool, reveal_secrets: bool
    ) -> None: ...


@released_names("access end flow_ids is_debounced with_id")
class Job(JobFeed, Generic[R_co]):
    """A handle on an enqueued task. `enqueue`, `task.job(id)` and `app.job(id)` return one.

    Example:
        >>> job = add.enqueue(1, 2)
        >>> print(job.status().state)
        ready
        >>> _ = testing.run_pending()
        >>> add.job(job.id).result(timeout="10s")
        3
    """

    def __init__(
        self,
        app: JobOwner,
        id: UUID,
        decode: Callable[[bytes | None], R_co],
        created: bool | None = None,
    ) -> None:
        self.id = id
        self.created: Final = created
        """Whether the enqueue created the task rather than finding it. None for `app.job(id)`."""
        self._access = app._access
        """A job from testing mode keeps using the in-memory cluster after the test."""
        self._remote_exceptions = app.remote_exceptions
        self._serializer = app.serializer
        self._codecs = app._codecs
        self._decode: Final = decode
        self._finished: TaskOutcome | ChildOutcome | None = None
        """The cached outcome. A ChildOutcome is a success whose result needs no codec."""
        self._app: Final = app
        self._flow_ids: Sequence[UUID] = ()
        """The tasks of the workflow that this job concludes, if any."""
        self._preceding_ids: Sequence[UUID] = ()
        """Those that are known to finish before this job has an outcome, unlike callbacks."""
        self._is_debounced = False
        """Whether this job is known to come from a debounced call."""

    def __repr__(self) -> str:
        return f"<job {self.id}>"

    if not TYPE_CHECKING:  # Type checkers would accept any attribute.

        def __getattr__(self, name: str) -> object:
            if name not in _EQUIVALENTS:
                return object.__getattribute__(self, name)
            raise AttributeError(f"a job has no {name!r}; use `{_EQUIVALENTS[name]}`")

    # ------------------------------------------------------------ state

    def status(self) -> TaskStatus:
        """Return the task's state, counters and errors.

        The status's `uuid` equals this job's `id`; its `id` is the same value as 16 bytes. A
        debounced call that was replaced is `cancelled`, and has the newer call in `replaced_by`.

        Raises:
            UnknownTask: The task does not exist, or its outcome has been evicted.
        """
        return self._access.run(self._status)

    async def astatus(self) -> TaskStatus:
        """Async version of `status`."""
        return await self._status(await self._access.client())

    async def _status(self, client: AsyncClient) -> TaskStatus:
        status = _without_opt_out(await client.task(self.id))
        is_settled = status.state in FINISHED_STATES and not status.is_resumable
        self._finished = status if is_settled and status.replaced_by is None else None
        return status

    def why(self) -> Why:
        """Return the reasons why the task is not running, starting with the first to resolve."""
        return self._access.run(lambda client: client.why(self.id))

    async def awhy(self) -> Why:
        """Async version of `why`."""
        return await (await self._access.client()).why(self.id)

    def progress(self) -> Any:
        """Return the last value that the task passed to `current().progress`, or None.

        For a debounced call that was replaced, this is the progress of its replacement.
        """
        return self._progress(self._access.run(self._newest_status))

    async def aprogress(self) -> Any:
        """Async version of `progress`."""
        return self._progress(await self._newest_status(await self._access.client()))

    async def _newest_status(self, client: AsyncClient) -> TaskStatus:
        status = await self._status(client)
        for _ in range(_REPLACEMENTS_MAX):
            if status.replaced_by is None:
                break
            status = await client.task(status.replaced_by)
        return status

    def _progress(self, status: TaskStatus) -> Any:
        progress = status.progress and self._codecs.decode_inline(status.progress)
        return decode_untyped(self._serializer, progress)

    def steps(self) -> StepList:
        """Return the steps, unread signals and current wait of an unfinished or dead task.

        The failed steps are in `failures`. `Client.record` has the steps of a finished task.

        Example:
            >>> job = add.enqueue(1, 2)
            >>> [(failure.name, failure.error) for failure in job.steps().failures]
            []
        """
        return self._access.run(lambda client: client.steps(self.id))

    async def asteps(self) -> StepList:
        """Async version of `steps`."""
        return await (await self._access.client()).steps(self.id)

    def save_records(
        self, path: str | Path, *, decrypt: bool = False, reveal_secrets: bool = False
    ) -> None:
        """Write the call and the records of an unfinished or dead task to a file for `App.replay`.

        The task is replayed once, to learn which of its signals are secret.

        Args:
            path: The JSON file to create or replace.
            decrypt: Whether an App with `Encrypt` writes an unencrypted file. False by default.
            reveal_secrets: Whether to keep `Secret` values, the messages and attributes of
                exceptions, and the digests that depend on them. False by default.

        Raises:
            UnknownTask: The task has finished.
        """
        self._app._save_records(
            self, expand_home(path), decrypt=decrypt, reveal_secrets=reveal_secrets
        )

    # ------------------------------------------------------------ control

    def signal(
        self, name: str, value: object = None, *, idempotency_key: str | None = None
    ) -> None:
        """Send a signal to the task. It is kept until the task's `wait_signal` receives it.

        Args:
            name: The signal's name.
            value: Any value that can be an argument, of up to 64 KiB unless the App offloads
                values. Defaults to None.
            idempotency_key: If the task has received a signal with this name and key, the call
                succeeds and sends nothing, even if the task has finished. In a step's function, it
                defaults to a key that is derived from the step and the value, and the worker logs
                each signal that this key drops. In a loop, pass the id of each event.

        Raises:
            Conflict: The task has finished, or has 100 signals that it has not waited for.
            UnknownTask: The task does not exist.
            InvalidArguments, PayloadTooLarge: The value cannot be encoded, or is too large.
        """
        self._access.run(self._signal(name, value, idempotency_key))

    async def asignal(
        self, name: str, value: object = None, *, idempotency_key: str | None = None
    ) -> None:
        """Async version of `signal`."""
        await self._signal(name, value, idempotency_key)(await self._access.client())

    def _signal(self, name: str, value: object, key: str | None) -> Sender[None]:
        """Encode a signal, and return the function that sends it with an idempotency key."""
        encoded = encode_signal(
            self._serializer, name, value, self._codecs.signal_bytes_max, self._app
        )

        async def send(client: AsyncClient, key: str | None) -> None:
            await client.signal(self.id, name, encoded, idempotency_key=key)

        return with_key(send, key, self._codecs, f"{self.id} {name!r}".encode(), encoded)

    def cancel(self, *, grace: Duration | None = None) -> TaskState:
        """Cancel the task, or its whole workflow if this job came from one. This is idempotent.

        A running attempt is interrupted when its worker next extends the lease. Its result is
        rejected in any case. Cancelling a debounced call that was replaced has no effect, because
        other callers depend on its replacement.

        Args:
            grace: Let a task that has started clean up for this long. Its current or next wait
                raises `CancelRequested`, and no step is interrupted. The task is cancelled when
                that exception escapes, or when the time is up. By default it is cancelled at once.

        Returns:
            The task's state, which during a grace period is not yet `cancelled`.

        Raises:
            Conflict: The task is done or expired, or is dead and cannot use its grace period.
            UnknownTask: The task does not exist.
        """
        return self._access.run(lambda client: self._cancel(client, grace))

    async def acancel(self, *, grace: Duration | None = None) -> TaskState:
        """Async version of `cancel`."""
        return await self._cancel(await self._access.client(), grace)

    async def _cancel(self, client: AsyncClient, grace: Duration | None) -> TaskState:
        others = [task_id for task_id in self._flow_ids if task_id != self.id]
        await _cancel_all(client, others, grace)
        return await client.cancel(self.id, grace=grace)

    def flow(self) -> "Jobs[Any]":
        """Return the jobs of the workflow that this job concludes, in order.

        For a job from `app.job(id)`, these are the task and its ancestors, except evicted ones.
        """
        return self._access.run(self._flow)

    async def aflow(self) -> "Jobs[Any]":
        """Async version of `flow`."""
        return await self._flow(await self._access.client())

    async def _flow(self, client: AsyncClient) -> "Jobs[Any]":
        ids = self._flow_ids or await _ids_of_flow(client, self.id)
        return Jobs(self if task_id == self.id else self._app.job(task_id) for task_id in ids)

    def confirm(self) -> TaskState:
        """Release a task that was enqueued with `confirm_within`. This is idempotent.

        Raises:
            Conflict: The task is expired, cancelled or dead.
            UnknownTask: The task does not exist.
        """
        return self._access.run(lambda client: client.confirm(self.id))

    async def aconfirm(self) -> TaskState:
        """Async version of `confirm`."""
        return await (await self._access.client()).confirm(self.id)

    def erase(self) -> None:
        """Delete the outcome, the history and the offloaded values of a finished task.

        This is idempotent. It also deletes the offloaded values of a task that the cluster has
        already erased or evicted.

        Example:
            >>> job = add.enqueue(1, 2)
            >>> _ = testing.run_pending()
            >>> job.erase()

        Raises:
            Conflict: The task is unfinished or dead, or another task still needs it.
            StoreUnavailable: Some offloaded values may remain, so call this again.
        """
        self._access.run(self._erase)

    async def aerase(self) -> None:
        """Async version of `erase`."""
        await self._erase(await self._access.client())

    async def _erase(self, client: AsyncClient) -> None:
        await client.erase(self.id)
        self._finished = None

    # ------------------------------------------------------------ result

    def result(self, timeout: Duration | None = None) -> R_co:
        """Wait until the task has finished and return its result. The outcome is cached,
        unless the task was cancelled by a dead ancestor and can still resume.

        For a debounced call that was replaced, this is the outcome of the run that replaced it.

        Args:
            timeout: How long to wait. Unlimited by default.

        Raises:
            TaskFailed: The task is dead, cancelled or expired.
            ResultTimeout: The task did not finish in time. It is not cancelled. In an async task,
                this is raised as soon as the call blocks the event loop that must run the task.
            UnknownTask: The task does not exist, or its outcome has been evicted.
            UnreadableResult: The result does not match the task's return annotation.
            UnavailableError: The cluster did not reply in time.
            CodecError: The result is encrypted or offloaded, and cannot be read.
        """
        if self._finished is None:
            waiter = OutcomeWaiter(self._access, [self.id.bytes], timeout)
            with waiting_for([self.id]):
                if blocked_attempts() is not None:
                    wait = partial(self._wait, waiter=waiter)
                    self._access.run(without_deadlock(wait, lambda: [self._needed_ids()]))
                else:
                    self._finished = self._access.run(Inline(waiter.poll_once))
                if self._finished is None:
                    if waiter.has_timed_out:
                        raise waiter.timeout_error()
                    self._access.run(lambda client: self._wait(client, waiter))
        return self._outcome()

    async def aresult(self, timeout: Duration | None = None) -> R_co:
        """Async version of `result`."""
        if self._finished is None:
            waiter = OutcomeWaiter(self._access, [self.id.bytes], timeout)
            with waiting_for([self.id]):
                await self._wait(await self._access.client(), waiter)
        status = self._finished
        if isinstance(status, TaskStatus) and status.result and status.result.startswith(PREFIX):
            plain = await self._codecs.adecode(status.result)
            self._finished = structs.replace(status, result=escaped(plain))
        return self._outcome()

    async def _wait(self, client: AsyncClient, waiter: OutcomeWaiter) -> None:
        try:
            ((_, self._finished),) = await waiter.next(client)
        finally:
            await waiter.close()

    def _needed_ids(self) -> Sequence[UUID]:
        return self._preceding_ids or [self.id]

    @property
    def has_ended(self) -> bool:
        """Whether this job has cached an outcome. It makes no request; use `status` to poll."""
        return self._finished is not None

    def _with_id(self, id: UUID, flow_ids: Sequence[UUID] = ()) -> "Job[R_co]":
        """Return the job of another task with the same type of result."""
        job = Job(self._app, id, self._decode)
        job._flow_ids, job._is_debounced = flow_ids, self._is_debounced
        return job

    def _end(self, ending: TaskOutcome) -> None:
        """Cache an outcome that was fetched together with others."""
        self._finished = ending

    def _outcome(self) -> R_co:
        """Return the cached result, or raise the cached failure."""
        outcome = self._finished
        if isinstance(outcome, ChildOutcome):
            return self._decode(outcome.result)
        if isinstance(outcome, TaskStatus):
            if outcome.state == TaskState.DONE:
                if (result := outcome.result) and result.startswith(PREFIX):
                    result = self._codecs.decode(result)
                    self._finished = structs.replace(outcome, result=escaped(result))
                return self._decode(result)
            if outcome.is_resumable:  # The next call must see whether the task has resumed.
                self._finished = None
            raise failure_of(outcome, self._remote_exceptions)
        if isinstance(outcome, ForgottenTask):
            problem = f"task {self.id} finished, and its outcome is not kept any more"
            raise ForgottenTask(problem) from outcome
        raise UnknownTask(
            f"the cluster knows no task {self.id}: it was never enqueued, or it finished so long "
            "ago that it has been evicted"
        ) from outcome


class Completing(Generic[R]):
    """Yields jobs as they finish, for `for` and `async for`. Jobs with a cached outcome come
    first."""

    def __init__(
        self,
        access: Connections,
        jobs: Iterable[Job[R]],
        timeout: Duration | None,
        needs_all: bool = False,
    ) -> None:
        self._access: Final = access
        self._needs_all: Final = needs_all
        self._ended: list[Job[R]] = []
        self._open: dict[bytes, list[Job[R]]] = {}
        for job in jobs:
            if job.has_ended:
                self._ended.append(job)
            else:
                self._open.setdefault(job.id.bytes, []).append(job)
        self._waiter: Final = OutcomeWaiter(access, self._open, timeout)

    def __iter__(self) -> Iterator[Job[R]]:
        try:
            while ended := self._ended or self._next_blocking():
                self._ended = []
                yield from ended
        finally:
            if self._waiter.has_requests:
                self._access.run(lambda _: self._waiter.close())

    async def __aiter__(self) -> AsyncIterator[Job[R]]:
        try:
            while ended := self._ended or await self._anext():
                self._ended = []
                for job in ended:
                    yield job
        finally:
            await self._waiter.close()

    def _next_blocking(self) -> list[Job[R]]:
        with waiting_for(self._shown()):
            return self._access.run(without_deadlock(self._next, self._alternatives))

    def _alternatives(self) -> Iterable[Iterable[UUID]]:
        by_job = [job._needed_ids() for job, *_ in self._open.values()]
        return [chain.from_iterable(by_job)] if self._needs_all else by_job

    async def _anext(self) -> list[Job[R]]:
        with waiting_for(self._shown()):
            return await self._next(await self._access.client())

    def _shown(self) -> list[UUID]:
        return [UUID(bytes=task_id) for task_id in islice(self._open, _SHOWN_MAX)]

    async def _next(self, client: AsyncClient) -> list[Job[R]]:
        """Wait for at least one job to finish. Return an empty list once all have been returned."""
        ended: list[Job[R]] = []
        for task_id, outcome in await self._waiter.next(client):
            for job in self._open.pop(task_id):
                job._end(outcome)
                ended.append(job)
        return ended


class Jobs(list[Job[R]]):
    """A list of jobs to wait for, inspect or cancel together, as in `Jobs(group.enqueue())`."""

    def results(self, timeout: Duration | None = None) -> list[R]:
        """Wait for all jobs and return their results in order. See `App.gather`."""
        return gather(self[0]._access, self, timeout) if self else []

    async def aresults(self, timeout: Duration | None = None) -> list[R]:
        """Async version of `results`."""
        return await agather(self[0]._access, self, timeout) if self else []

    def statuses(self) -> list[TaskStatus]:
        """Return the statuses in order, or raise UnknownTask if an outcome has been evicted."""
        return self[0]._access.run(self._statuses) if self else []

    async def astatuses(self) -> list[TaskStatus]:
        """Async version of `statuses`."""
        return await self._statuses(await self[0]._access.client()) if self else []

    async def _statuses(self, client: AsyncClient) -> list[TaskStatus]:
        statuses = await gather_in_batches(client.task(job.id) for job in self)
        return [*map(_without_opt_out, statuses)]

    def cancel(self, *, grace: Duration | None = None) -> None:
        """Cancel all unfinished jobs, each with its workflow. See `Job.cancel` for `grace`."""
        if self:
            self[0]._access.run(lambda client: self._cancel(client, grace))

    async def acancel(self, *, grace: Duration | None = None) -> None:
        """Async version of `cancel`."""
        if self:
            await self._cancel(await self[0]._access.client(), grace)

    async def _cancel(self, client: AsyncClient, grace: Duration | None) -> None:
        await _cancel_all(client, [id for job in self for id in job._flow_ids or [job.id]], grace)


def gather(access: Connections, jobs: Iterable[Job[R]], timeout: Duration | None) -> list[R]:
    wanted = listed("jobs", jobs)
    for job in Completing(access, wanted, timeout, needs_all=True):
        job.result()  # Raise the first failure immediately.
    return [job.result() for job in wanted]


async def agather(access: Connections, jobs: Iterable[Job[R]], timeout: Duration | None) -> list[R]:
    wanted = listed("jobs", jobs)
    async for job in Completing(access, wanted, timeout):
        await job.aresult()
    return [await job.aresult() for job in wanted]


async def _ids_of_flow(client: AsyncClient, end: UUID) -> list[UUID]:
    """Return the ids of a task and all its known ancestors, in the order of their enqueue."""
    known = {end: await client.task(end)}
    wanted = _parents(known[end])
    while wanted and len(known) < limits.TASKS_PER_ENQUEUE_MAX:
        statuses = await gather_in_batches(_known_status(client, task_id) for task_id in wanted)
        ancestors = [status for status in statuses if status is not None]
        known |= {ancestor.uuid: ancestor for ancestor in ancestors}
        parents = [parent for ancestor in ancestors for parent in _parents(ancestor)]
        wanted = [parent for parent in dict.fromkeys(parents) if parent not in known]
    return sorted(known, key=lambda task_id: known[task_id].sequence)


async def _cancel_all(client: AsyncClient, ids: Sequence[UUID], grace: Duration | None) -> None:
    """Cancel unfinished tasks in reverse order, so that no child starts when its parent is
    cancelled."""

    async def cancel(task_id: UUID) -> None:
        with suppress(Conflict, UnknownTask):
            await client.cancel(task_id, grace=grace)

    await gather_in_batches(cancel(task_id) for task_id in reversed(ids))


def _parents(status: TaskStatus) -> list[UUID]:
    options = status.options
    return [] if options is None else [UUID(bytes=parent) for parent in options.depends_on]


async def _known_status(client: AsyncClient, id: UUID) -> TaskStatus | None:
    with suppress(UnknownTask):
        return await client.task(id)
    return None


async def gather_in_batches(calls: Iterable[Coroutine[Any, Any, R]]) -> list[R]:
    """Await the calls that a generator creates, and return their results in order.

    A request's timeout includes its wait behind other requests, so the whole process shares one
    concurrency limit. Each caller may always send one request, so that the requests to a Raft group
    that is down cannot block those to other groups.
    """
    waiting = iter(calls)
    results: list[R] = []
    while batch := list(islice(waiting, max(_CONCURRENT_REQUESTS - len(_in_flight), 1))):
        tasks = [asyncio.create_task(call) for call in batch]
        for task in tasks:
            _in_flight.add(task)
            task.add_done_callback(_in_flight.discard)
        results += await asyncio.gather(*tasks)
    return results


def with_key(
    send: Callable[[AsyncClient, str | None], Coroutine[Any, Any, R]],
    key: str | None,
    codecs: Codecs,
    *content: bytes,
) -> Sender[R]:
    """Bind an idempotency key to `send`, so that a retried step does not repeat its signals.

    A given `key` is used as it is. Inside a step, a missing one is derived from the step and from
    `content`, which is the signal's target, name and value. Numbering the signals would not be
    enough: if attempt 1 sends A and its retry sends only B, B must not reuse A's key. The cost is
    that a signal arrives again if its value differs in the retry, as a timestamp would.
    """
    run = current_run.get()
    step = None if run is None else run._running_step
    if key is not None or run is None or step is None:
        return lambda client: send(client, key)

    digest = key_from_caller(run.idempotency_key.encode(), *content).id
    if codecs.keys:  # A plain hash would confirm a guess of an encrypted value.
        digest = codecs.keys[0].digest(digest)
    step_state = step.sent_signals  # It holds a count for each digest, and caches "sequence".
    with _COUNTING:  # A step that sends A twice needs two keys. Its retry counts from 1 again.
        occurrence = step_state.get(digest, 0) + 1
        step_state[digest] = occurrence

    async def send_with_derived_key(client: AsyncClient) -> R:
        # The task's sequence number separates its keys from those of a later task with this id.
        is_id_reusable = run.task_id.version != 7  # Generated ids are UUIDv7, and never recur.
        if is_id_reusable and "sequence" not in step_state:
            with suppress(UnknownTask):  # `client` is for another cluster than this task's.
                step_state["sequence"] = (await client.task(run.task_id)).sequence
        task_sequence = step_state.get("sequence", 0)
        outer = duplicate_listener.set(partial(run._note_duplicate_signal, step))
        try:
            return await send(client, f"{digest.hex()}:{task_sequence}:{occurrence}")
        except Conflict as error:
            if not needs_newer_nodes(error):
                raise
        finally:
            duplicate_listener.reset(outer)
        return await send(client, None)  # Older nodes do not support keys on signals.

    return send_with_derived_key


def _without_opt_out(status: TaskStatus) -> TaskStatus:
    """Hide `UNLIMITED_KEY`, which older nodes report like any other key."""
    options = without_unlimited_key(status.options)
    return status if options is status.options else structs.replace(status, options=options)
