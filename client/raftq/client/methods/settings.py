"""Methods that configure queues, limits, quotas and schedules. All settings are replicated."""

from collections.abc import Mapping
from typing import Any, Literal, TypeAlias, TypedDict, Unpack

import msgspec

from raftq.client.arguments.error_messages import (
    RELEASED_SPELLINGS,
    either,
    one_spelling,
    reject_both_spellings,
    reject_unknown_options,
)
from raftq.client.arguments.rates import BackoffText, RateText, backoff_of, rate_of
from raftq.client.arguments.sizes import Size, size_bytes
from raftq.client.arguments.task_options import (
    UnnamedKeywords,
    attempts_max,
    given_options,
    read_option,
    task_options,
)
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.arguments.user_warnings import warn_caller
from raftq.client.methods.base import needing_new_nodes
from raftq.client.methods.queries import QueryMethods
from raftq.protocol import limits
from raftq.protocol.commands import (
    DeleteQueue,
    DeleteSchedule,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
)
from raftq.protocol.cron_syntax import step_warning
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.options import KeyLimit, QueueChanges, Quota, Schedule
from raftq.protocol.replies import Done
from raftq.protocol.task_limits import DeclareLimit, LimitedTask, SetOverride, WithdrawLimit
from raftq.protocol.vocabulary import one_of

MissedName: TypeAlias = MissedRuns | Literal["skip", "one", "all"]
OverlapName: TypeAlias = Overlap | Literal["allow", "skip", "replace"]


class QueueKeywords(TypedDict, total=False):
    """The settings of a queue. None removes a limit.

    Attributes:
        paused: While true, no task is leased. Tasks can still be enqueued and settled.
        concurrency: The maximum number of tasks that are leased at a time.
        rate: The maximum rate at which tasks are leased, such as "10/s".
        max_attempts, max_crashes, backoff: The defaults for tasks that specify none.
        result_ttl: How long outcomes are kept.
        ageing: The waiting time that counts as one step of priority. 0 disables ageing.
        max_tasks, max_payload_bytes: The limits on the number and size of unfinished tasks.
        enqueue_rate: The maximum rate at which tasks are enqueued.
        fair_weights: The share of each fair key. Other keys have a weight of 1.
        expires_unused: After this time without a worker or an enqueue, the queue is deleted with
            its tasks and bindings.
        history: How long finished tasks stay in the history. 0 records nothing, and None selects
            the nodes' setting.
    """

    paused: bool
    concurrency: int | None
    rate: RateText | None
    max_attempts: int
    max_crashes: int
    backoff: BackoffText
    result_ttl: Duration
    ageing: Duration
    max_tasks: int | None
    max_payload_bytes: Size | None
    enqueue_rate: RateText | None
    fair_weights: Mapping[str, int]
    expires_unused: Duration | None
    history: Duration | None
    # The released spellings.
    attempts_max: int
    crashes_max: int
    tasks_max: int | None
    payload_bytes_max: Size | None


class SettingsMethods(QueryMethods):
    async def set_queue(
        self, name: str, *, timeout: Duration | None = None, **changes: Unpack[QueueKeywords]
    ) -> bool:
        """Change the settings of a queue, creating it if necessary; return whether any changed.

        Example:
            >>> client.set_queue("mail", concurrency=4, rate="10/s", max_attempts=5)
            True

        Args:
            name: The queue.
            changes: See `QueueKeywords`. Settings that are omitted keep their values.
        """
        call = SetQueue(name, queue_changes(changes))
        return (await self._call(call, Done, timeout)).is_changed

    async def delete_queue(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Delete a queue with its settings and bindings, and return whether it existed.

        Raises:
            Conflict: It has unfinished or dead tasks, a schedule, or bindings and a running worker.
        """
        return (await self._call(DeleteQueue(name), Done, timeout)).is_changed

    async def pause(self, queue: str, *, timeout: Duration | None = None) -> bool:
        """Stop leasing tasks from a queue, and return whether it was running."""
        return await self.set_queue(queue, paused=True, timeout=timeout)

    async def resume(self, queue: str, *, timeout: Duration | None = None) -> bool:
        """Resume leasing tasks from a queue, and return whether it was paused."""
        return await self.set_queue(queue, paused=False, timeout=timeout)

    async def set_limit(
        self,
        key: str,
        *,
        concurrency: int | None = None,
        rate: RateText | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Limit all tasks with a limit key, across queues, and return whether the limit changed.

        `concurrency` limits the tasks that are leased at a time, and `rate` how fast they are
        leased. If both are omitted, the limit is removed, and so is the key's limit per fair key.
        """
        limit = KeyLimit(concurrency, None if rate is None else rate_of(rate))
        return (await self._call(SetLimit(key, limit), Done, timeout)).is_changed

    async def _declare_limit(self, declaration: DeclareLimit) -> bool:
        """Send a declaration with any number of tasks, and return whether anything changed."""
        is_changed = False
        for tasks in _in_calls(declaration.tasks):
            call = msgspec.structs.replace(declaration, tasks=tasks)
            is_changed |= (await self._call(call, Done, None)).is_changed
        return is_changed

    async def _withdraw_limit(self, tasks: list[LimitedTask]) -> None:
        for some in _in_calls(tasks):
            await self._call(WithdrawLimit(some), Done, None)

    async def set_override(
        self,
        queue: str,
        name: str,
        *,
        fair_key: str | None = None,
        concurrency: int | None = None,
        rate: RateText | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Set or remove an operator's limit for a task, and return whether it changed.

        An override applies at once to every call of the task in the queue, including those that
        wait and those that opt out of the task's limit. Deployments do not change it. Each call of
        this method replaces the whole override, and one without `concurrency` and `rate` removes
        it. `queue_limits` lists the overrides.

        Example:
            >>> client.set_override("exports", "export", rate="2/m")
            True
            >>> client.set_override("exports", "export", fair_key="acme", concurrency=10)
            True
            >>> client.set_override("exports", "export")
            True

        Args:
            queue: The queue, which is created if necessary.
            name: The name of the task.
            fair_key: Limits only the calls with this fair key. A higher `concurrency` or `rate`
                then replaces the task's `concurrency_per_key` or `rate_per_key`. By default, the
                override limits all calls together, in addition to the task's own limits.
            concurrency: The maximum number of calls that are leased at a time.
            rate: The maximum rate at which calls are leased, such as "10/s".

        Raises:
            Conflict: The queue is spread, or some nodes run an older version.
        """
        limit = KeyLimit(concurrency, None if rate is None else rate_of(rate))
        call = SetOverride(queue, name, limit, fair_key)
        with needing_new_nodes("an override"):
            return (await self._call(call, Done, timeout)).is_changed

    async def set_quota(
        self,
        *,
        max_tasks: int | None = None,
        max_payload_bytes: Size | None = None,
        tasks_max: int | None = None,
        payload_bytes_max: Size | None = None,
        enqueue_rate: RateText | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Replace the cluster-wide quota, and return whether it changed. Omitted means unlimited.

        Args:
            max_tasks: The limit on unfinished tasks. Formerly `tasks_max`.
            max_payload_bytes: The limit on their payloads. Formerly `payload_bytes_max`.
            enqueue_rate: The maximum rate of enqueues, such as "1000/s".
        """
        rate = None if enqueue_rate is None else rate_of(enqueue_rate)
        tasks = one_spelling("max_tasks", max_tasks, tasks_max)
        size = one_spelling("max_payload_bytes", max_payload_bytes, payload_bytes_max)
        call = SetQuota(Quota(tasks, None if size is None else size_bytes(size), rate))
        return (await self._call(call, Done, timeout)).is_changed

    async def set_schedule(
        self,
        name: str,
        queue: str,
        payload: bytes,
        *,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str = "UTC",
        missed: MissedName = MissedRuns.ONE,
        overlap: OverlapName = Overlap.ALLOW,
        jitter: Duration = 0,
        paused: bool = False,
        task_name: str | None = None,
        tz: str | None = None,
        catch_up: MissedName | None = None,
        timeout: Duration | None = None,
        **options: Unpack[UnnamedKeywords],
    ) -> bool:
        """Create or replace a schedule that enqueues a task periodically; return whether it
        changed.

        Example:
            >>> client.set_schedule("digest", "mail", b"daily", cron="0 8 * * *")
            True

        Args:
            name: The name of the schedule.
            queue: The queue of its tasks.
            payload: The payload of every task.
            cron: A cron expression: minute, hour, day of the month, month and day of the week.
            every: The interval between ticks. Specify either this or `cron`.
            timezone: The IANA time zone of `cron`, "UTC" by default. `tz` is an alias.
            missed: Which ticks to make up after downtime: "skip", "one" (the default) or "all".
                `catch_up` is an alias.
            overlap: What to do if the previous task has not finished: "allow" (the default), "skip"
                or "replace".
            jitter: The maximum random delay of each task. Defaults to 0.
            paused: Whether the schedule is paused. Defaults to False.
            task_name: The name of its tasks. Defaults to none.
            options: The `TaskKeywords` of each task, except `id`, `delay` and `not_before`.

        Raises:
            InvalidRequest: `cron`, `timezone` or an option is invalid.
        """
        given = given_options(options)
        unsupported = sorted({"id", "delay", "not_before"} & given.keys())
        if unsupported:
            raise InvalidRequest(
                f"{unsupported[0]} cannot be set on a schedule; each tick determines it"
            )
        if warning := step_warning(cron):
            warn_caller(warning)
        schedule = Schedule(
            queue=queue,
            payload=payload,
            cron=cron,
            timezone=either("timezone", timezone, "tz", tz, "UTC"),
            every_ms=None if every is None else milliseconds(every),
            missed=one_of(
                MissedRuns,
                either("missed", missed, "catch_up", catch_up, "one"),
                "choice of missed",
            ),
            overlap=one_of(Overlap, overlap, "choice of overlap"),
            jitter_ms=milliseconds(jitter),
            paused=paused,
            priority=given.get("priority", limits.PRIORITY_DEFAULT),
            attempts_max=attempts_max(options),
            options=task_options({**options, "name": task_name}),
        )
        return await self.put_schedule(name, schedule, timeout=timeout)

    async def put_schedule(
        self, name: str, schedule: Schedule, *, timeout: Duration | None = None
    ) -> bool:
        """Store a `Schedule` object as `set_schedule` does, and return whether it changed."""
        return (await self._call(SetSchedule(name, schedule), Done, timeout)).is_changed

    async def pause_schedule(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Pause a schedule and return whether it was running, or raise `UnknownSchedule`."""
        return await self._set_schedule_paused(name, True, timeout)

    async def resume_schedule(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Resume a schedule at its next tick and return whether it was paused; see `schedule`."""
        return await self._set_schedule_paused(name, False, timeout)

    async def _set_schedule_paused(self, name: str, paused: bool, timeout: Duration | None) -> bool:
        found = await self.schedule(name, timeout=timeout)
        changed = msgspec.structs.replace(found.schedule, paused=paused)
        return await self.put_schedule(name, changed, timeout=timeout)

    async def delete_schedule(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Delete a schedule and return whether it existed. The tasks that it enqueued remain."""
        return (await self._call(DeleteSchedule(name), Done, timeout)).is_changed


def _in_calls(tasks: list[LimitedTask]) -> list[list[LimitedTask]]:
    """Split tasks into the parts for one call each. There is at least one."""
    size = limits.LIMITED_TASKS_PER_CALL_MAX
    return [tasks[at : at + size] for at in range(0, len(tasks) or 1, size)]


_PARSERS: Mapping[str, Any] = {
    "rate": rate_of,
    "enqueue_rate": rate_of,
    "backoff": backoff_of,
    "result_ttl": milliseconds,
    "ageing": milliseconds,
    "expires_unused": milliseconds,
    "history": milliseconds,
    "payload_bytes_max": size_bytes,
    "fair_weights": dict,
}


def queue_changes(keywords: QueueKeywords) -> QueueChanges:
    reject_unknown_options(keywords, QueueKeywords.__annotations__, "a queue")
    reject_both_spellings(keywords)
    fields: dict[str, Any] = {}
    for keyword, value in keywords.items():
        setting = RELEASED_SPELLINGS.get(keyword, keyword)
        read = _PARSERS.get(setting)
        if value is not None and read is not None:
            value = read_option(keyword, value, read)
        field = f"{setting}_ms" if read is milliseconds else setting
        fields[field] = value
    return QueueChanges(**fields)
