"""Methods that cancel, edit, retry and move tasks, by id or by a filter.

A bulk action runs in batches of one log entry each. It covers the tasks that existed when its first
batch was applied.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Unpack, cast
from uuid import UUID

import msgspec

from raftq.client.arguments.error_messages import either
from raftq.client.arguments.filters import (
    FilterKeywords,
    InQueueKeywords,
    needing_new_filters,
    task_filter,
)
from raftq.client.arguments.ids import AnyId, task_id, task_ids
from raftq.client.arguments.iterables import in_order
from raftq.client.arguments.times import Duration, Moment, milliseconds, timestamp_ms
from raftq.client.arguments.user_warnings import warn_caller
from raftq.client.methods.base import ClientBase, needing_new_nodes, single
from raftq.protocol.calls import PayloadCall, Restart, ResumesCall, TaskCall, TasksCall
from raftq.protocol.commands import WAITING, Cancel, Edit, RequestCancel, Sweep, swept_states
from raftq.protocol.errors import Conflict, InvalidRequest, KeyTaken, UnknownMethod
from raftq.protocol.fields import TERMINAL_STATES, ShownState, SweepAction, TaskState
from raftq.protocol.history import RetryTask
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import (
    Done,
    Resumes,
    Settled,
    SettledTask,
    Swept,
    TaskPage,
    TaskPayload,
    TaskStatus,
)
from raftq.protocol.steps import StepList, StepsCall
from raftq.protocol.wire.edited_calls import TaskArguments, arguments_of, edited_payload

_BATCH_TASKS: Final = 200
"""Other calls wait while a batch is applied, which takes a few milliseconds at this size."""
_PURGED_STATES: Final = (*WAITING, ShownState.WAITING, ShownState.RETRYING)


def bulk_filter(action: SweepAction, where: FilterKeywords) -> TaskFilter:
    """Build the filter of a bulk action. Only a retry of dead tasks may have an empty one."""
    selection = task_filter(where)
    if action is not SweepAction.REDRIVE and selection == TaskFilter():
        raise InvalidRequest(
            f"specify which tasks to {action}, such as queue='mail'; an empty filter would "
            "match every task in the cluster"
        )
    return selection


def purge_filter(where: FilterKeywords) -> FilterKeywords | None:
    """Narrow a filter to the states that a purge cancels. None means that no task can match."""
    asked = task_filter(where).states or WAITING
    states = [state for state in asked if state in _PURGED_STATES]
    return {**where, "states": states} if states else None


class ControlMethods(ClientBase):
    _on_swept: Callable[[int], None] | None = None
    """If set, it is called after each batch of a bulk action with the count of tasks changed."""

    async def cancel(
        self, id: AnyId, *, grace: Duration | None = None, timeout: Duration | None = None
    ) -> TaskState:
        """Cancel a task and return its new state. This is idempotent.

        A waiting task never runs, and a dead task is discarded. A running task is cancelled at
        once: its result is rejected, and its worker finds out when it next extends the lease.
        A task that was cancelled by the death of an ancestor can no longer resume afterwards.

        Example:
            >>> client.cancel(client.enqueue("mail", b"hello").uuid).value
            'cancelled'

        Args:
            id: The task.
            grace: Let a task that has started clean up for this long; see `Job.cancel`. The
                returned state is then not yet `cancelled`. By default it is cancelled at once.

        Raises:
            UnknownTask: No task has this id.
            Conflict: The task is done or expired, or is dead and cannot use its grace period.
        """
        if grace is None or not (grace_ms := milliseconds(grace)):
            return single(await self.cancel_many([id], timeout=timeout))
        with needing_new_nodes("a grace period"):
            reply = await self._call(RequestCancel(task_id(id), grace_ms), Settled, timeout)
        return single(reply.items)

    async def cancel_many(
        self, ids: Sequence[AnyId], *, timeout: Duration | None = None
    ) -> list[SettledTask]:
        """Cancel tasks independently; return the `state` and `error_code` of each, in order."""
        return await self._control(Cancel, ids, timeout)

    async def edit(
        self,
        id: AnyId,
        *,
        delay: Duration | None = None,
        not_before: Moment | None = None,
        at: Moment | None = None,
        priority: int | None = None,
        timeout: Duration | None = None,
    ) -> TaskState:
        """Change the start time or priority of a waiting task, and return its state.

        Args:
            id: The task. Options that are omitted keep their values.
            delay: The earliest start, relative to now. 0 makes the task ready immediately.
            not_before: The earliest start as a timestamp, instead of `delay`. `at` is an alias.
            priority: From 0 (first) to 9.

        Raises:
            UnknownTask: No task has this id.
            Conflict: The task is running or has finished.
        """
        not_before = either("not_before", not_before, "at", at)
        call = Edit(
            task_id(id),
            None if delay is None else milliseconds(delay),
            None if not_before is None else timestamp_ms(not_before),
            priority,
        )
        return single((await self._call(call, Settled, timeout)).items)

    async def arguments(self, id: AnyId, *, timeout: Duration | None = None) -> TaskArguments:
        """Return the `args` and `kwargs` of an unfinished or dead task, to edit them for `retry`.

        They are JSON values, and secrets are `"***"`. Both are empty unless `is_editable` is true.

        Raises:
            UnknownTask: No task has this id.
        """
        found = await self._call(PayloadCall(task_id(id)), TaskPayload, timeout)
        return arguments_of(found.payload)

    async def retry(
        self,
        id: AnyId,
        *,
        args: Sequence[object] | None = None,
        kwargs: Mapping[str, object] | None = None,
        from_step: str | None = None,
        timeout: Duration | None = None,
    ) -> TaskState:
        """Retry a dead task with its failure count reset, or start a scheduled task now.

        Returns the task's state. Other unfinished tasks do not change, so this is idempotent. That
        includes suspended ones, except during the backoff of a step. The descendants that the
        task's death cancelled resume; `resumes` counts them. A dead debounced call is cancelled
        instead if a newer call of its key is waiting or has started. `timeout` applies to each of
        up to four requests.

        Args:
            id: The task.
            args: Replaces all positional arguments of a dead task. An unchanged value, or `"***"`,
                keeps the stored argument. Others are sent as JSON values, which the worker
                converts to the annotated types; if it cannot, the task is dead again. An unset
                field of a pydantic model stays unset unless its value changes. The task keeps its
                keys, such as its unique key, and a warning lists them.
            kwargs: Replaces all keyword arguments in the same way.
            from_step: Forget this step of a dead task and all later ones, so that they run again.
                It may be a step that failed. By default, the task resumes after its last step.

        Raises:
            UnknownTask: No task has this id.
            KeyTaken: Another unfinished task has taken its unique key.
            Conflict: The task is done, cancelled or expired. With edits or `from_step`, it is not
                dead, or a newer debounced call supersedes it.
            InvalidRequest: The arguments cannot be edited (see `arguments`), or there is no such
                step.
        """
        call = TaskCall(task_id(id))
        is_edited, payload, kept_keys = args is not None or kwargs is not None, None, ""
        if is_edited:
            args = None if args is None else in_order("args", args)
            stored = (await self._call(PayloadCall(call.task_id), TaskPayload, timeout)).payload
            payload = None if stored is None else edited_payload(stored, args, kwargs)
            if payload != stored:
                kept_keys = _describe_keys(await self._call(call, TaskStatus, timeout))
        if is_edited or from_step is not None:
            await self._call(RetryTask(call.task_id, payload, from_step), Done, timeout)
            if kept_keys:
                warn_caller(
                    f"task {UUID(bytes=call.task_id)} keeps its {kept_keys}; if a key depends on "
                    "an edited argument, cancel the task and enqueue a new call, which runs all "
                    "steps again"
                )
            return (await self._call(call, TaskStatus, timeout)).state
        task = await self._call(call, TaskStatus, timeout)
        if task.state is TaskState.SCHEDULED and not await self._is_suspended(task, timeout):
            return await self.edit(id, delay=0, timeout=timeout)
        if task.state is TaskState.DEAD:
            only = TaskFilter(queue=task.queue, states=[TaskState.DEAD])
            at = task.sequence
            swept = await self._call(Sweep(SweepAction.REDRIVE, only, at - 1, at), Swept, timeout)
            task = await self._call(call, TaskStatus, timeout)
            if swept.tasks:  # A fast worker may already have finished it.
                return task.state
            if task.state is TaskState.DEAD:
                raise KeyTaken("cannot retry the task: another unfinished task has its unique key")
        if task.is_resumable:
            which = f" {UUID(bytes=task.cause.id)}" if task.cause else ""
            text = f"the task is cancelled, and resumes when you retry its dead ancestor{which}"
            raise Conflict(text, state=str(task.state))
        if task.state in TERMINAL_STATES:
            raise Conflict(f"cannot retry a task that is {task.state}", state=str(task.state))
        return task.state

    async def restart(self, id: AnyId, token: int, *, timeout: Duration | None = None) -> bool:
        """Requeue a running task, which keeps its recorded steps and uses up no attempt.

        The old attempt runs until its worker has stopped it, but its outcome is rejected. Returns
        False if it has already ended, so a later attempt is never affected.

        Args:
            id: The task.
            token: The fencing token of the attempt, which is `client.task(id).token`.

        Raises:
            UnknownTask: No task has this id.
        """
        with needing_new_nodes("restarting an attempt"):
            return (await self._call(Restart(task_id(id), token), Done, timeout)).is_changed

    async def _is_suspended(self, task: TaskStatus, timeout: Duration | None) -> bool:
        """Return whether a task is in a wait that would time out if the task started now."""
        if not task.token:  # It has never run.
            return False
        try:
            wait = (await self._call(StepsCall(task.id), StepList, timeout)).wait
        except UnknownMethod:  # Older nodes have no steps.
            return False
        return wait is not None and not wait.is_backoff

    async def resumes(
        self,
        ids: Sequence[AnyId] | None = None,
        *,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> Resumes:
        """Count the cancelled descendants that a retry of dead tasks would resume.

        Example:
            >>> client.resumes(queue="mail")
            Resumes(dead=0, descendants=0, resumable=0)

        Args:
            ids: Up to 10,000 tasks that would be retried together. Only the dead ones count.
            where: Instead of `ids`, the filter of `retry_where`. Defaults to all dead tasks.

        Returns:
            The number of `dead` tasks, of the `descendants` that would resume, and of the
            `resumable` ones that a discard would cancel permanently.
        """
        if ids is not None and where:
            raise InvalidRequest("select tasks by id or by a filter, not both")
        wanted = task_ids(ids or [])
        if ids is not None and not wanted:
            return Resumes(0, 0)
        call = ResumesCall(task_filter(where), wanted)
        with needing_new_filters(call.filter.newest_criteria):
            return await self._call(call, Resumes, timeout)

    async def cancel_where(
        self,
        *,
        dry_run: bool = False,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> int:
        """Cancel all unfinished and dead tasks that match a filter, and return their number.

        If it raises an error, some batches may have been applied. Call it again to do the rest.

        Example:
            >>> _ = client.enqueue_many("mail", [b"a", b"b"])
            >>> client.cancel_where(queue="mail", states="ready")
            2

        Args:
            dry_run: Only count the tasks. Defaults to False.
            timeout: The time limit of each batch.
            where: At least one criterion of `FilterKeywords`.
        """
        return await self._bulk_action(SweepAction.CANCEL, where, dry_run, timeout)

    async def purge(
        self,
        queue: str,
        *,
        dry_run: bool = False,
        timeout: Duration | None = None,
        **criteria: Unpack[InQueueKeywords],
    ) -> int:
        """Cancel the scheduled, blocked and ready tasks of a queue, and return their number.

        Args:
            dry_run: Only count the tasks. Defaults to False.
            criteria: Those of `FilterKeywords`, to cancel only some of the tasks.
        """
        where = purge_filter(cast(FilterKeywords, {**criteria, "queue": queue}))
        if where is None:
            return 0
        return await self._bulk_action(SweepAction.CANCEL, where, dry_run, timeout)

    async def retry_where(
        self,
        *,
        dry_run: bool = False,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> int:
        """Retry dead tasks in their queues with their failure counts reset; return their number.

        A task whose unique key has since been taken stays dead. The arguments are those of
        `cancel_where`, but without a filter all dead tasks are retried. `redrive` is an alias.
        """
        return await self._bulk_action(SweepAction.REDRIVE, where, dry_run, timeout)

    redrive = retry_where

    async def discard(
        self,
        *,
        dry_run: bool = False,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> int:
        """Discard matching dead tasks and return their number. See `cancel_where` for arguments."""
        return await self._bulk_action(SweepAction.DISCARD, where, dry_run, timeout)

    async def move(
        self,
        to_queue: str,
        *,
        dry_run: bool = False,
        timeout: Duration | None = None,
        **where: Unpack[FilterKeywords],
    ) -> int:
        """Move matching waiting and dead tasks to `to_queue`, and return their number.

        Ready tasks go to the back of the queue. The other arguments are those of `cancel_where`.
        """
        return await self._bulk_action(SweepAction.MOVE, where, dry_run, timeout, to_queue)

    async def _bulk_action(
        self,
        action: SweepAction,
        where: FilterKeywords,
        dry_run: bool,
        timeout: Duration | None,
        to_queue: str | None = None,
    ) -> int:
        """Apply an action in batches, and return the number of changed tasks."""
        selection = bulk_filter(action, where)
        if dry_run:
            return (await self._preview(action, selection, 0, timeout)).matched
        batch = Sweep(action, selection, 0, 0, _BATCH_TASKS, to_queue)
        changed = 0
        while True:
            with needing_new_filters(selection.newest_criteria):
                reply = await self._call(batch, Swept, timeout)
            changed += reply.tasks
            if self._on_swept is not None:
                self._on_swept(changed)
            if reply.next_after is None:
                return changed
            batch = msgspec.structs.replace(batch, after=reply.next_after, until=reply.until)

    async def _preview(
        self, action: SweepAction, selection: TaskFilter, tasks_max: int, timeout: Duration | None
    ) -> TaskPage:
        """Count the tasks that a bulk action would change, and list the first `tasks_max`."""
        states = swept_states(action, selection)
        if not states:
            return TaskPage([], 0, None)
        narrowed = msgspec.structs.replace(selection, states=states)
        tasks: list[TaskStatus] = []
        counted = 0
        after: int | None = 0
        while after is not None:
            call = TasksCall(narrowed, after, max(tasks_max - counted, 0))
            with needing_new_filters(selection.newest_criteria):
                page = await self._call(call, TaskPage, timeout)
            tasks += page.tasks
            counted += page.matched
            after = page.next_after
        return TaskPage(tasks, counted, None)


def _describe_keys(task: TaskStatus) -> str:
    """List the keys that may come from a task's arguments. A declared limit uses its name."""
    names = ("unique_key", "order_key", "limit_key", "fair_key", "debounce_key")
    keys = {name: getattr(task.options, name, None) for name in names}
    return ", ".join(f"{name} {key!r}" for name, key in keys.items() if key and key != task.name)
