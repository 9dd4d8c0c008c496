"""`Context`, which is one attempt of a task as its function sees it, and `current()`."""

import logging
import threading
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from contextvars import Token
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, cast, overload
from uuid import UUID

from msgspec import Struct

from raftq._aliases import released_names
from raftq.app.context.step_options import StepOptions
from raftq.app.durable.drivers.driver import run_blocking
from raftq.app.durable.ending import rounds
from raftq.app.durable.journal import DurableRun, StepJournal
from raftq.app.durable.mistakes import repeated_enqueues
from raftq.app.durable.mistakes.dropped_signals import DroppedSignals
from raftq.app.durable.operations import children
from raftq.app.durable.operations.signal_waits import ReceivedSignal
from raftq.app.durable.operations.step_policy import NO_OPTIONS, StepPolicy
from raftq.app.durable.ordering.turns import Turns
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.errors import InvalidStep, NotRunning
from raftq.app.jobs.job import Job, agather, gather
from raftq.app.jobs.run_control import RunControl, Running, current_run, item_lost_data
from raftq.app.serialization.secrets import NO_SECRETS, SecretMask
from raftq.app.serialization.sent_values import pack_progress
from raftq.app.tasks.drafts import DraftBatch
from raftq.app.tasks.placement import HOME_ONLY, Placement
from raftq.app.tasks.retry_rules import Exceptions
from raftq.app.tasks.task import AppView, BatchItem, TaskOwner
from raftq.client.arguments.rates import BackoffText
from raftq.client.arguments.times import Duration, seconds
from raftq.client.async_client import AsyncClient
from raftq.client.transport.fail_fast import full_timeout
from raftq.common.asyncio_internals import running_loop
from raftq.protocol.errors import InvalidRequest, RaftqError
from raftq.protocol.wire import lost_data
from raftq.protocol.wire.scheduled_calls import tick_time

J = TypeVar("J")
P = ParamSpec("P")
R = TypeVar("R")
J_co = TypeVar("J_co", covariant=True)

_task_logger: Final = logging.getLogger("raftq.task")
_creating_journal: Final = threading.Lock()


class FollowUp(Protocol[J_co]):
    """A draft, signature, chain or group."""

    def _plan(self) -> DraftBatch[J_co]: ...


@released_names("control journal run write_log")
class Context(Struct, frozen=True):  # Created per attempt: 0.1 us, against 2.3 us as a dataclass.
    """One attempt of a task, as its function sees it. `current()` returns it."""

    task_id: UUID
    name: str
    queue: str
    attempt: int
    """The number of this attempt, from 1. It includes crashed attempts, but not requeued ones.
    The count restarts after each durable step."""
    token: int
    """The fencing token, with which a store can reject the writes of a stale attempt. Compare it
    only with tokens of the same task or Raft group."""
    if TYPE_CHECKING:
        _control: RunControl
    else:
        control: RunControl
    headers: Mapping[str, str] = {}
    """The metadata that the producer sent with the arguments, such as a trace context."""
    app: AppView | Any = None  # With `| None`, every use in a task would need a check.
    """The task's App. It is None only in a context that no App created."""
    secrets: SecretMask = NO_SECRETS
    """Masks the secret arguments. Pass a string to `secrets.text` before reporting it."""
    if TYPE_CHECKING:
        _write_log: Callable[[str], None] | None = None
        """Adds masked lines to the log that the history keeps."""
        _run: DurableRun | None = None
        """Holds the durable steps."""
    else:
        write_log: Callable[[str], None] | None = None
        run: DurableRun | None = None
    batch: Sequence[BatchItem] = ()
    """In a batch function, the attempt of each item, in order. `task_id`, `attempt` and `token` are
    then those of the first item, and `headers` are those that all items share."""

    def __repr__(self) -> str:
        return f"<run of task {self.name!r} {self.task_id}, attempt {self.attempt}>"

    @property
    def scheduled_at(self) -> datetime | None:
        """The time of the tick that enqueued this task, in UTC, or None if no schedule did.

        It is the same in every attempt, and does not include jitter or any other delay. If the
        schedule was run by hand, as with "Run now" in the dashboard, it is the time of that
        request. In a batch function it is that of the first item.
        """
        return tick_time(self.task_id, self.batch[0].headers if self.batch else self.headers)

    @property
    def max_attempts(self) -> int:
        """The number of failed attempts that make the task dead. Crashes do not count.

        The limit can come from the call, the task or the queue, and a lease does not carry it, so
        reading this makes a blocking request to the cluster.
        """
        return self._app.job(self.task_id).status().attempts_max

    @property
    def is_last_attempt(self) -> bool:
        """Whether the task is dead if this attempt fails. Reading this makes a blocking request."""
        status = self._app.job(self.task_id).status()
        return status.failures + 1 >= status.attempts_max

    async def ais_last_attempt(self) -> bool:
        """Async version of `is_last_attempt`."""
        status = await self._app.job(self.task_id).astatus()
        return status.failures + 1 >= status.attempts_max

    @property
    def deadline(self) -> float | None:
        """The `time.monotonic` time at which this attempt is stopped, or None without a limit."""
        return self._control.deadline

    @property
    def is_lost(self) -> bool:
        """Whether the lease was lost. If so, stop: the outcome will not be recorded."""
        return self._control.is_lost

    @property
    def is_cancelled(self) -> bool:
        """Whether the task was cancelled. If so, stop: the outcome will not be recorded.

        The attempt is also interrupted: an `async def` by CancelledError, and other code by a
        BaseException. A child process that ignores the interruption is killed.
        """
        return self._control.is_cancelled

    def extend(self, duration: Duration) -> None:
        """Move this attempt's time limit to `duration` from now.

        This does not concern the lease, which the worker extends automatically.
        """
        self._control.extend(seconds(duration))

    def progress(self, value: object) -> None:
        """Report progress for `job.progress()`. Any value that can be an argument is allowed.

        The worker sends the latest value immediately, but at most twice per second.

        Raises:
            PayloadTooLarge: The value exceeds 4 KiB.
            InvalidArguments: The value cannot be encoded.
        """
        codecs, masked = self._app._codecs, self.secrets.value(value)
        stored = pack_progress(
            self._app.serializer, masked, self.name, codecs.progress_bytes_max, self
        )
        self._control.tell(codecs.encode_inline(stored) if codecs.is_active else stored)

    def emit(self, name: str, value: object = None) -> None:
        """Append an item to this task's feed, which `job.feed` and `job.latest` read.

        The worker sends items every 100 ms, and always before it records a step or an outcome. A
        replay does not repeat the items that precede a recorded step or wait. If code that has
        emitted items does run again, readers first get a marker that discards those items.

        Above 256 KiB per second this call blocks, except on an event loop; use `aemit` there.

        Example:
            >>> @app.task
            ... def index(pages: int) -> None:
            ...     for page in range(1, pages + 1):
            ...         current().emit("page", page)
            >>> job = index.enqueue(3)
            >>> _ = testing.run_pending()
            >>> job.latest("page")
            3

        Args:
            name: The kind of item, of up to 128 characters. A task can use 64 names.
            value: Any value that can be an argument, of up to 64 KiB. Defaults to None.

        Raises:
            PayloadTooLarge: The value is too large, or the latest values of all names together
                would exceed 256 KiB.
            InvalidArguments: The value cannot be encoded.
            InvalidRequest: The name is invalid or one too many, or this is a batch function or the
                check of a prepared task.
            InvalidStep: The calling code belongs to a step that has ended, or to a transaction.
            RateLimited: On an event loop, the task is 4 MiB ahead of the rate or of the cluster.
        """
        try:
            journal = self._journal_for_emit()
            journal.emitter.emit(name, value, journal.blocking_driver)
        except RaftqError as error:
            self._report(error)
            raise

    async def aemit(self, name: str, value: object = None) -> None:
        """Async version of `emit`. It yields to the event loop only when it has to wait."""
        try:
            journal = self._journal_for_emit()
            await journal.emitter.aemit(name, value, driver=journal.async_driver)
        except RaftqError as error:
            self._report(error)
            raise

    def _report(self, error: RaftqError) -> None:
        """Treat an error in the body of a durable task like the error of an operation."""
        journal = None if self._run is None else self._run._journal
        if journal is None or journal.state.has_function_ended or current_run.get() is not self:
            return
        if not self._running_step and (journal.attempt.is_strict or journal.recorder.step_count):
            journal.state.mark_fatal_or_warn(error)

    def _journal_for_emit(self) -> StepJournal:
        """Return the run's journal, or raise InvalidRequest if the calling code may not emit."""
        run = self._run
        if run is not None and run._journal is not None and run._journal.feed.writer:
            return run._journal  # A run with an open feed may always emit.
        self._reject_in_batch("emit")
        if run is None:
            raise InvalidRequest("emit needs a task that an App's worker runs on its own")
        if run._is_check:
            raise InvalidRequest("the check of a prepared task cannot emit; emit in the task")
        has_unloaded_feed = run._feed_position > 0  # It is loaded just before the function begins.
        if run._caller is None or has_unloaded_feed:
            raise InvalidRequest("a hook cannot emit before the task's function has begun")
        return self._journal

    def follow_up(self, work: "FollowUp[J]") -> J:
        """Enqueue a draft or workflow in the same log entry as this attempt's ack.

        The work is enqueued if and only if the attempt succeeds, even across crashes. If the
        cluster rejects it, for example because a unique key is taken, the attempt fails.

        A durable task enqueues the follow-ups of its last run, which registers them again as it
        replays. Inside a step's function, the work is instead enqueued when the step is recorded.

        Returns:
            The future job, or a list of jobs for a group. With `on_conflict="existing"`, the job
            never exists if another task has its unique key.

        Raises:
            InvalidRequest: The attempt has too many follow-ups, or this is a batch function.
        """
        self._reject_in_batch("follow_up")
        plan = self._plan(work)
        tasks = [(draft.queue, draft._new_task) for draft in plan.drafts]
        if (step := self._running_step) is None:
            try:
                self._control.follow_up(tasks)
            except RaftqError as error:
                self._report(error)
                raise
        else:
            step.follow_ups += tasks
        return plan.outcome({})

    def _plan(self, work: "FollowUp[J]") -> DraftBatch[J]:
        """Draft work that is enqueued in the same log entry as this task's ack or step."""
        return self._placement.follow_up(self, work._plan, getattr(work, "_is_spread", False))

    def _joinable(self, name: str, jobs: object) -> list[Job[Any]]:
        """Return the jobs of a join, which must be in this task's Raft group."""
        wanted, may_be_apart = children.as_jobs(jobs), self._placement.may_be_apart
        for job in wanted:
            if may_be_apart(self, job.id) and not self._journal.children.has_spawned(job.id):
                raise InvalidStep(
                    f"step {name!r} waits for task {job.id}, which may be in another group, "
                    "because one of the two is spread; start it with spawn"
                )
        return wanted

    @property
    def _placement(self) -> Placement:
        return HOME_ONLY if self.app is None else self._app._placement

    # ------------------------------------------------------------ durable steps

    def step(self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a function and record its value. Later runs of this task get the recorded value.

        The value is stored like a result, and is decoded by the function's return annotation, also
        in the first run. The function runs at least once, because its worker may die before the
        value is recorded; pass `idempotency_key` to the services that it calls.

        If the function raises and the task goes on to another step or wait, the exception is
        recorded, and later runs raise it again. If the exception ends the attempt before that, the
        retry calls the function again. Use `options` to give a step retries of its own.

        Example:
            >>> @app.task
            ... def total(price: int) -> int:
            ...     return current().step("tax", add, price, 7)
            >>> _ = total.enqueue(100)
            >>> testing.run_one().result
            107

        Args:
            name: The step's name, which must be unique within the task. Up to 128 characters.
            function: The function. The remaining arguments are passed to it, and are not stored.

        Raises:
            InvalidStep: The name is used twice, the value cannot be stored, a limit is exceeded,
                or the replay has diverged. It stops an `@app.durable` task even if that catches it.
            UnreadableResult: The recorded value does not match the return annotation. The same
                applies.
        """
        journal = self._journal
        with journal.error_guard:
            steps, driver = journal.steps, journal.blocking_driver
            call = steps.prepare(driver, name, (function, args, kwargs), NO_OPTIONS)
            value: R = call.value(run_blocking(steps.replay_or_perform(call)))
            return value

    @overload
    async def astep(
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    async def astep(
        self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    async def astep(
        self, name: str, function: Callable[..., object], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Async version of `step`. A plain `def` runs in a thread. Steps may run concurrently."""
        journal = self._journal
        with journal.error_guard:
            steps, driver = journal.steps, journal.async_driver()
            call = steps.prepare(driver, name, (function, args, kwargs), NO_OPTIONS)
            return call.value(await steps.replay_or_perform(call))

    def options(
        self,
        *,
        max_attempts: int | None = None,
        backoff: BackoffText | None = None,
        timeout: Duration | None = None,
        retry_for: Exceptions | None = None,
        fail_on: Exceptions = (),
        formerly: str | None = None,
    ) -> StepOptions:
        """Return an object whose `step` and `astep` have retries, a time limit or a former name.

        The cluster counts the tries, and a backoff suspends the task like a sleep. The task
        receives only the last exception. If it lets that one escape, it is dead immediately.

        Example:
            >>> @app.durable
            ... def parse(text: str) -> str:
            ...     patient = current().options(max_attempts=2, backoff="1m", timeout="30s")
            ...     try:
            ...         return f"read {patient.step('read', int, text)}"
            ...     except ValueError:
            ...         return "gave up"
            >>> job = parse.enqueue("ten")
            >>> testing.run_one().suspended_at
            'read'
            >>> testing.advance("1m")
            >>> testing.run_one().result
            'gave up'

        Args:
            max_attempts: How often the function may fail. By default its first exception reaches
                the task.
            backoff: The delay before another try: `backoff(…)`, or a first delay that then
                doubles. Defaults to the App's backoff. `RetryLater` chooses its own delay.
            timeout: The time limit of each try, at which it fails with `StepTimeout`. A plain `def`
                then runs in a thread of its own. Unlimited by default.
            retry_for: Try again only after these exceptions. Defaults to all exceptions.
            fail_on: Never try again after these exceptions, nor after `DoNotRetry`.
            formerly: The first name of a renamed step, whose record and idempotency key it keeps.
                Workers that still use that name find the step's record too.

        Raises:
            InvalidStep: A value is invalid, or an option about retries lacks `max_attempts`.
        """
        journal = self._journal
        with journal.error_guard:
            default = self._app.backoff
            name = "" if formerly is None else journal.attempt.checked_name(formerly)
            policy = StepPolicy(max_attempts, backoff, timeout, retry_for, fail_on, default, name)
            return StepOptions(journal, policy)

    def patched(self, name: str) -> bool:
        """Choose the branch of a patch: return False if older code has already passed this point.

        A task gets the same answer for a name wherever it asks, until `again` starts a new round.
        Once `raftq replay` finds no task that needs the old branch, delete the `if`, and move the
        name to `retired_patches`. This call never blocks, so an `async def` uses it too.

        Example:
            >>> @app.durable(patches=["postage"])
            ... def gross(price: int) -> int:
            ...     run = current()
            ...     if run.patched("postage"):
            ...         price = run.step("postage", add, price, 5)
            ...     return run.step("tax", add, price, 7)
            >>> _ = gross.enqueue(100)
            >>> testing.run_one().result
            112

        Args:
            name: A name for the change, of up to 100 characters, that no earlier one has had.

        Raises:
            InvalidStep: It is called inside a step, the task is not an `@app.durable`, it declares
                only other patches, or the names of its undeclared patches exceed 3,000 bytes.
        """
        journal = self._journal
        with journal.error_guard:
            return journal.patches.answer(name)

    @property
    def idempotency_key(self) -> str:
        """A UUID for the running step, which is the same whenever that step's function runs.

        It changes only when the task is restarted from an earlier step. Reading it outside a step's
        function raises InvalidStep.
        """
        if (step := self._running_step) is None:
            raise InvalidStep(
                "idempotency_key belongs to a step: read current().idempotency_key inside the "
                "step's function, or use task_id for the whole task"
            )
        return self._journal.steps.idempotency_key(step)

    def sleep(self, name: str, duration: Duration | datetime) -> None:
        """Suspend the task for a duration, or until a datetime with a time zone.

        The function unwinds with `Suspended`, and holds no worker and no lease. It later runs from
        the top, and this call then returns.

        Example:
            >>> @app.task
            ... def remind() -> str:
            ...     current().sleep("wait", "1d")
            ...     return "a day later"
            >>> job = remind.enqueue()
            >>> print(testing.run_one().state)
            scheduled
            >>> testing.advance("1d")
            >>> testing.run_one().result
            'a day later'

        Raises:
            InvalidStep: The name is used twice, a step is running, or a limit is exceeded.
        """
        journal = self._journal
        with journal.error_guard:
            run_blocking(journal.waits.sleep(journal.blocking_driver, name, duration))

    async def asleep(self, name: str, duration: Duration | datetime) -> None:
        """Async version of `sleep`. It first lets the task's running steps finish."""
        journal = self._journal
        with journal.error_guard:
            await journal.waits.sleep(journal.async_driver(), name, duration)

    @overload
    def wait_signal(
        self,
        *names: str,
        timeout: Duration | datetime | None = None,
        type: type[R],
        step: str | None = None,
        close: bool = False,
    ) -> ReceivedSignal[R]: ...
    @overload
    def wait_signal(
        self,
        *names: str,
        timeout: Duration | datetime | None = None,
        type: Any = Any,
        step: str | None = None,
        close: bool = False,
    ) -> ReceivedSignal[Any]: ...
    def wait_signal(
        self,
        *names: str,
        timeout: Duration | datetime | None = None,
        type: Any = Any,
        step: str | None = None,
        close: bool = False,
    ) -> ReceivedSignal[Any]:
        """Suspend the task until one of the named signals arrives, and return that signal.

        A signal that was sent earlier is kept, and each wait receives one signal, oldest first.

        Example:
            >>> @app.task
            ... def review() -> str:
            ...     answer = current().wait_signal("approved", "rejected", timeout="7d")
            ...     return f"{answer.name} by {answer.value}"
            >>> job = review.enqueue()
            >>> job.signal("approved", "accounting")
            >>> _ = testing.run_pending()
            >>> job.result()
            'approved by accounting'

        Args:
            names: Up to 16 signal names.
            timeout: A duration or a datetime. Unlimited by default.
            type: The type to which the value is decoded. By default it stays as it was sent.
            step: The name of this wait's step. By default it is made from the signal names, as in
                "signal:approved|rejected", with "#2" and so on for repeated waits.
            close: If the wait times out, reject all later signals, so that the task can end without
                losing one. Another wait for a signal, or `again`, accepts them again.

        Raises:
            WaitTimeout: No signal arrived in time.
            UnreadableResult: The value does not match `type`. The next wait gets the next signal.
                If this ends the attempt, the retry takes a correct signal in its place.
            InvalidStep: A step is running, or a limit is exceeded.
        """
        journal = self._journal
        with journal.error_guard:
            return run_blocking(
                journal.signal_waits.wait(
                    journal.blocking_driver, names, step, timeout, type, close
                )
            )

    @overload
    async def await_signal(
        self,
        *names: str,
        timeout: Duration | datetime | None = None,
        type: type[R],
        step: str | None = None,
        close: bool = False,
    ) -> ReceivedSignal[R]: ...
    @overload
    async def await_signal(
        self,
        *names: str,
        timeout: Duration | datetime | None = None,
        type: Any = Any,
        step: str | None = None,
        close: bool = False,
    ) -> ReceivedSignal[Any]: ...
    async def await_signal(
        self,
        *names: str,
        timeout: Duration | datetime | None = None,
        type: Any = Any,
        step: str | None = None,
        close: bool = False,
    ) -> ReceivedSignal[Any]:
        """Async version of `wait_signal`. It first lets the task's running steps finish."""
        journal = self._journal
        with journal.error_guard:
            return await journal.signal_waits.wait(
                journal.async_driver(), names, step, timeout, type, close
            )

    def again(self, *args: Any, **kwargs: Any) -> Any:
        """Continue this task in a new round with other arguments. Return the value of this call.

        The round starts without steps and with new idempotency keys, so a task can loop forever.
        It keeps its id, options, unread signals, feed and cancellation request. The follow-ups of
        the round that ends are enqueued, and its child tasks continue.

        Example:
            >>> @app.durable
            ... def countdown(left: int) -> str:
            ...     return current().again(left - 1) if left else "liftoff"
            >>> job = countdown.enqueue(3)
            >>> _ = testing.run_pending()
            >>> job.result()
            'liftoff'

        Raises:
            InvalidStep: It is called inside a step. The task also ends with this error if it does
                not return the value, or if the arguments exceed 1 MiB.
        """
        journal = self._journal
        with journal.error_guard:
            return rounds.again(journal.attempt, journal.state, args, kwargs)

    def spawn(self, name: str, work: "FollowUp[J]") -> J:
        """Start child tasks exactly once, as a step. Later runs of this task get the same jobs.

        If a later run lists the same children in another order, as a set does, each one gets its
        own job.

        Example:
            >>> @app.task
            ... def sum_of_doubles() -> int:
            ...     run = current()
            ...     jobs = run.spawn("start", app.group(add.s(n, n) for n in (1, 2, 3)))
            ...     return sum(run.join("collect", jobs))
            >>> job = sum_of_doubles.enqueue()
            >>> _ = testing.run_pending()
            >>> job.result()
            12

        Args:
            name: The step's name.
            work: A draft or a workflow of up to 1,000 tasks.

        Returns:
            The job, or a list of jobs for a group.

        Raises:
            KeyTaken: Another unfinished task has a child's unique key. Nothing was started.
            InvalidStep: The name is used twice, or a limit is exceeded.
        """
        journal = self._journal
        with journal.error_guard:
            spawning = journal.spawns.spawn(
                journal.blocking_driver, name, work, make_plan=self._plan
            )
            return cast(J, run_blocking(spawning))

    async def aspawn(self, name: str, work: "FollowUp[J]") -> J:
        """Async version of `spawn`."""
        journal = self._journal
        with journal.error_guard:
            spawning = journal.spawns.spawn(
                journal.async_driver(), name, work, make_plan=self._plan
            )
            return cast(J, await spawning)

    @overload
    def join(self, name: str, jobs: Job[R], *, timeout: Duration | datetime | None = None) -> R: ...
    @overload
    def join(
        self, name: str, jobs: Sequence[Job[R]], *, timeout: Duration | datetime | None = None
    ) -> list[R]: ...
    def join(
        self,
        name: str,
        jobs: Job[Any] | Sequence[Job[Any]],
        *,
        timeout: Duration | datetime | None = None,
    ) -> Any:
        """Suspend the task until jobs have finished, and return their results. See `spawn`.

        Args:
            name: The step's name.
            jobs: One job, or a list of jobs for a list of results.
            timeout: A duration or a datetime. Unlimited by default. It cancels no job.

        Raises:
            TaskFailed: A job did not succeed. All have finished, and each one's `result()` returns
                or raises at once.
            WaitTimeout: The jobs did not finish in time.
            InvalidStep: The name is used twice, a step is running, or a limit is exceeded.
        """
        journal = self._journal
        with journal.error_guard:
            wanted = self._joinable(name, jobs)
            results = run_blocking(
                journal.joins.join(journal.blocking_driver, name, wanted, timeout)
            )
            return results[0] if isinstance(jobs, Job) else results

    @overload
    async def ajoin(
        self, name: str, jobs: Job[R], *, timeout: Duration | datetime | None = None
    ) -> R: ...
    @overload
    async def ajoin(
        self, name: str, jobs: Sequence[Job[R]], *, timeout: Duration | datetime | None = None
    ) -> list[R]: ...
    async def ajoin(
        self,
        name: str,
        jobs: Job[Any] | Sequence[Job[Any]],
        *,
        timeout: Duration | datetime | None = None,
    ) -> Any:
        """Async version of `join`. It first lets the task's running steps finish."""
        journal = self._journal
        with journal.error_guard:
            wanted = self._joinable(name, jobs)
            results = await journal.joins.join(journal.async_driver(), name, wanted, timeout)
            return results[0] if isinstance(jobs, Job) else results

    def first(
        self,
        name: str,
        *events: str | Job[R],
        timeout: Duration | datetime | None = None,
        type: Any = Any,
    ) -> ReceivedSignal[Any] | Job[R]:
        """Suspend the task until a signal arrives or a job finishes, and return the earliest.

        Other signals are kept for later waits, and other jobs continue.

        Example:
            >>> @app.durable
            ... def quote() -> str:
            ...     run = current()
            ...     job = run.spawn("ask", add.s(1, 2))
            ...     winner = run.first("race", "withdrawn", job, timeout="1h")
            ...     return f"offered {job.result()}" if winner is job else "withdrawn"
            >>> job = quote.enqueue()
            >>> _ = testing.run_pending()
            >>> job.result()
            'offered 3'

        Args:
            name: The step's name.
            events: Up to 16 signal names, and jobs from `spawn`.
            timeout: A duration or a datetime. Unlimited by default. It cancels no job.
            type: The type to which a signal's value is decoded. By default it stays as it was sent.

        Returns:
            The signal, or the job as it was passed. The job may have failed: its `result()` returns
            or raises at once.

        Raises:
            WaitTimeout: Nothing happened in time.
            InvalidStep: The name is used twice, a step is running, or a limit is exceeded.
        """
        journal = self._journal
        with journal.error_guard:
            signals, jobs = self._events(name, events)
            return run_blocking(
                journal.joins.first(journal.blocking_driver, name, signals, jobs, timeout, type)
            )

    async def afirst(
        self,
        name: str,
        *events: str | Job[R],
        timeout: Duration | datetime | None = None,
        type: Any = Any,
    ) -> ReceivedSignal[Any] | Job[R]:
        """Async version of `first`. It first lets the task's running steps finish."""
        journal = self._journal
        with journal.error_guard:
            signals, jobs = self._events(name, events)
            return await journal.joins.first(
                journal.async_driver(), name, signals, jobs, timeout, type
            )

    def _events(self, name: str, events: Sequence[object]) -> tuple[list[str], list[Job[Any]]]:
        """Split the events of `first` into signal names and jobs."""
        for event in events:
            if not isinstance(event, str | Job):
                raise InvalidStep(
                    f"step {name!r} waits for signal names and jobs, but got "
                    f"{type(event).__qualname__}; unpack a list, as in first(name, *jobs)"
                )
        signals = [event for event in events if isinstance(event, str)]
        return signals, self._joinable(name, [x for x in events if not isinstance(x, str)])

    @property
    def _journal(self) -> StepJournal:
        """The journal of this run's steps. It is created on first use, so plain tasks have none."""
        self._reject_in_batch("a durable step", InvalidStep)
        run = self._run
        if run is None:
            raise InvalidStep("durable steps need a task that an App's worker runs on its own")
        if run._journal is None:
            made = StepJournal(
                DurableAttempt(run, self._app, self._control, self.name, self.secrets)
            )
            made.attempt.context = self
            with _creating_journal:  # The task's threads may start their first steps together.
                run._journal = run._journal or made
        return run._journal

    @property
    def _running_step(self) -> DurableOperation | None:
        journal = None if self._run is None else self._run._journal
        return journal.attempt.current_step if journal else None

    @property
    def _turns_outside_steps(self) -> Turns | None:
        """The scheduler of a durable task's async operations, or None in a step or in sync code."""
        journal = None if self._run is None else self._run._journal
        if journal is None or self._running_step or running_loop() is None:
            return None
        return journal.async_driver().turns

    def _note_duplicate_signal(self, step: Any, task: UUID, name: str, is_certain: bool) -> None:
        journal = self._journal
        dropped_signals = DroppedSignals(journal.attempt, journal.records, journal.failures)
        dropped_signals.warn_if_dropped(step, task, name, is_certain)

    def _note_enqueue(self) -> None:
        if (run := self._run) is not None and (journal := run._journal) is not None:
            has_steps = run.has_steps or journal.recorder.has_new_steps
            repeated_enqueues.warn_if_outside_step(
                journal.attempt, journal.state, has_steps=has_steps
            )

    def _note_lost_data(self, text: str) -> None:
        """Show on the task's page that a value was stored incompletely. This is thread-safe.

        The text is never encrypted, so it may name steps, classes and fields, but no values.
        """
        notice = lost_data.as_notice(self.secrets.text(text))
        if (of_item := item_lost_data.get()) is not None:
            of_item.append(notice)
        elif self._run is not None:
            self._run._note_lost_data(notice)

    def _reject_in_batch(self, feature: str, kind: type[Exception] = InvalidRequest) -> None:
        if self.batch:
            raise kind(
                f"{feature} cannot be used in the batch function {self.name!r}, because one call "
                "serves many tasks; use it in an ordinary task, such as the next task of a chain"
            )

    # ------------------------------------------------------------ parents

    def parents(self) -> list[Job[Any]]:
        """Return the jobs of this task's parents, in order."""
        return self._app._access.run(self._parents)

    async def aparents(self) -> list[Job[Any]]:
        """Async version of `parents`."""
        return await self._parents(await self._app._access.client())

    def parent_results(self) -> list[Any]:
        """Return the parents' results in order, or raise TaskFailed if one did not succeed."""
        return gather(self._app._access, self.parents(), None)

    async def aparent_results(self) -> list[Any]:
        """Async version of `parent_results`."""
        return await agather(self._app._access, await self.aparents(), None)

    async def _parents(self, client: AsyncClient) -> list[Job[Any]]:
        self._reject_in_batch("parents")
        with full_timeout():
            options = (await client.task(self.task_id)).options
        ids = [] if options is None else options.depends_on
        return [self._app.job(UUID(bytes=parent)) for parent in ids]

    @property
    def _app(self) -> TaskOwner:
        if self.app is None:
            raise NotRunning("this task is not run by an App")
        return self.app

    @property
    def logger(self) -> "logging.LoggerAdapter[logging.Logger]":
        """A logger whose records carry task_id, task_name, queue, attempt and token."""
        return _RunLogger(
            _task_logger,
            {
                "task_id": str(self.task_id),
                "task_name": self.name,
                "queue": self.queue,
                "attempt": self.attempt,
                "token": self.token,
            },
        )


class _RunLogger(logging.LoggerAdapter[logging.Logger]):
    """Adds the attempt's fields to the caller's `extra`."""

    def process(
        self, msg: Any, kwargs: MutableMapping[str, Any]
    ) -> tuple[Any, MutableMapping[str, Any]]:
        return msg, {**kwargs, "extra": {**(kwargs.get("extra") or {}), **(self.extra or {})}}


def current() -> Context:
    """Return the context of the running task.

    Example:
        >>> @app.task(max_attempts=1)
        ... def report() -> str:
        ...     run = current()
        ...     return f"{run.attempt} of {run.max_attempts}, last: {run.is_last_attempt}"
        >>> _ = report.enqueue()
        >>> testing.run_one().result
        '1 of 1, last: True'

    Raises:
        NotRunning: No task is running, as in a direct call or in a thread that the task started.
    """
    context = current_run.get()
    if context is None:
        raise NotRunning("no task is running; current() only works in a task that a worker runs")
    return cast(Context, context)


class running_as:  # A class costs half as much as `@contextmanager`.
    """Make a context current for the duration of a `with` block."""

    __slots__ = ("_before", "_context")

    def __init__(self, context: Context) -> None:
        self._context = context

    def __enter__(self) -> None:
        self._before: Token[Running | None] = current_run.set(self._context)

    def __exit__(self, *_: object) -> None:
        current_run.reset(self._before)
