"""Makes the commands that name a finished task work after that task has left memory.

The state machine never reads the history, so the leader does it. A parent, or a task that another
one waits for, is *recalled* into memory by a log entry. A command that could not change a finished
task anyway only gets the answer that it would have got from memory.
See docs/decisions/history.md.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, TypeAlias

from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.core.tasks.task import is_final
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    BackgroundAck,
    Cancel,
    Checkpoint,
    Confirm,
    Edit,
    EndRuns,
    EndWait,
    Enqueue,
    KeyedSignal,
    RecalledTask,
    RecallTasks,
    RecordStep,
    RequestCancel,
    Signal,
    StartWaits,
    Suspend,
    SuspendItem,
    TimedStep,
    new_tasks,
    waits_of,
)
from raftq.protocol.errors import (
    CommitTimeout,
    Conflict,
    ErrorReason,
    LeadershipLost,
    NotLeader,
    NotReady,
    RaftqError,
    UnavailableError,
    UnknownTask,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.history import Erase, RetryTask
from raftq.protocol.idempotency import IdempotencyKey, key_from_caller, plain_key
from raftq.protocol.operations import TASK_ID_FIELD, Admission, Routing, calls_with
from raftq.protocol.replies import Reply, Settled, SettledTask, TaskStatus
from raftq.protocol.topics import OverridingPublish, Publish
from raftq.protocol.versions import Since
from raftq.server.admission.checks import NEEDS_ALL_NODES, ClientCommand
from raftq.server.history.lookups import Lookups

Propose: TypeAlias = Callable[
    [ClientCommand, float, IdempotencyKey | None], "asyncio.Future[Reply]"
]
_ByIds: TypeAlias = Cancel | RequestCancel | Confirm | Edit
_WithWaits: TypeAlias = Suspend | StartWaits | EndRuns | EndWait

_RECALL_SECONDS: Final = limits.RECALL_MS / 2_000
"""A recall must end well before the first tasks that it holds are released."""
_WITH_PARENTS: Final = calls_with(Routing.NEW_TASKS, Admission.FOLLOW_UPS) | {
    Publish,
    OverridingPublish,
    Checkpoint,
    RecordStep,
    TimedStep,
}
_WITH_IDS: Final = calls_with(Routing.TASK, Routing.TASKS) | _WITH_PARENTS | {Ack, BackgroundAck}
_ACTIONS: Final[dict[type, str]] = {
    **dict.fromkeys((Signal, KeyedSignal), "receive a signal"),
    RetryTask: "be retried",
}
_NOT_READY: Final = SettledTask(None, NotReady.code)


class EvictedTasks:
    """Proposes the commands of clients, and consults the history about tasks that memory lacks.

    Args:
        submit: Admits and proposes a command.
        shortage: Returns the error for a leader that has no capacity for more tasks, if any.
        explain: Adds the names of the nodes that are behind to a rejection.
    """

    def __init__(
        self,
        replica: Replica,
        lookups: Lookups,
        *,
        submit: Propose,
        shortage: Callable[[], UnavailableError | None],
        explain: Callable[[RaftqError], RaftqError] = lambda error: error,
    ) -> None:
        self.replica = replica
        self.lookups = lookups
        self.submit = submit
        self.shortage = shortage
        self.explain = explain
        self._loop = asyncio.get_running_loop()
        self._erased_by_recall: dict[object, set[bytes]] = {}
        """For each running recall, the tasks whose erasure has been proposed since it began."""

    def propose(
        self, command: ClientCommand, deadline: float, key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply]:
        """Propose a command. Only one that meets an unknown task costs an asyncio task."""
        if type(command) in _WITH_IDS:
            return self._propose_with_ids(command, deadline, key)
        if isinstance(command, _WithWaits):
            return self._propose_waits(command, deadline, key)
        return self.submit(command, deadline, key)

    def _propose_with_ids(
        self, command: ClientCommand, deadline: float, key: IdempotencyKey | None
    ) -> asyncio.Future[Reply]:
        """Propose a command that may name tasks, and correct a response of `UnknownTask`."""
        proposed: asyncio.Future[Reply]
        try:
            proposed = self.submit(command, deadline, key)
        except UnknownTask as error:
            # A leader without capacity raises the stored error of a retry instead of proposing it.
            proposed = self._loop.create_future()
            proposed.set_exception(error)
        if isinstance(command, Erase):  # Running recalls must not bring this task back.
            for erased in self._erased_by_recall.values():
                erased.add(command.id)
            return proposed
        if not _may_meet_unknown_task(command):
            return proposed
        answer: asyncio.Future[Reply] = self._loop.create_future()
        _forward_outcome(answer, proposed, lambda: self._correct(command, deadline, key, proposed))
        return answer

    def _propose_waits(
        self, command: _WithWaits, deadline: float, key: IdempotencyKey | None
    ) -> asyncio.Future[Reply]:
        """Recall into memory the finished tasks that a command newly waits for; then propose it.

        The recall must come first, because a wait treats an unknown task as finished, which cannot
        be corrected afterwards.
        """
        machine = self.replica.machine
        # `EndRuns` can also enqueue follow-up tasks, whose parents may have been evicted.
        propose = self._propose_with_ids if isinstance(command, EndRuns) else self.submit
        items = [command] if isinstance(command, EndWait) else command.items
        awaited_ids: list[bytes] = []
        for item in items:
            if not isinstance(item, SuspendItem):
                continue
            for wait in waits_of(item):
                if wait.tasks:
                    awaited_ids += machine.unwatched(item.token, wait.tasks)

        cluster_supports_recall = machine.entry_version >= Since.EVICTED_PARENTS
        if not cluster_supports_recall:
            return propose(command, deadline, key)
        # A finished task in memory is recalled too, because the wait's own entry could evict it.
        records = map(machine.record_of, awaited_ids)
        are_all_unfinished = all(task and not is_final(task) for task in records)
        if are_all_unfinished:
            return propose(command, deadline, key)

        async def recall_and_propose() -> Reply:
            distinct_ids = list(dict.fromkeys(awaited_ids))
            await self._recall(distinct_ids, deadline)
            return await propose(command, deadline, key)

        return self._loop.create_task(recall_and_propose())

    async def _correct(
        self,
        command: ClientCommand,
        deadline: float,
        key: IdempotencyKey | None,
        original: asyncio.Future[Reply],
    ) -> Reply:
        """Return the true response to a command whose first response names an unknown task.

        If the command targets that task, the history has the answer. Otherwise the task is a parent
        of new tasks, so it is recalled and the command is proposed again.
        """
        if not self.replica.machine.has_evicted:
            return original.result()
        if isinstance(command, _ByIds):
            return await self._correct_items(command, _settled(original.result()))
        if id_field := TASK_ID_FIELD.get(type(command)):  # The command targets a single task.
            if (task := await self.lookups.outcome(getattr(command, id_field))) is not None:
                action = _ACTIONS.get(type(command), "be changed")
                raise Conflict(f"the task is {task.state}, so it cannot {action}")
            return original.result()
        if self.replica.machine.entry_version < Since.EVICTED_PARENTS:
            return await self._explain_upgrade(command, original)
        if isinstance(command, Ack | EndRuns):
            return await self._ack_again(command, deadline, key, _settled(original.result()))
        second_key = _second_key(key)  # The first key would return the stored `UnknownTask`.
        machine = self.replica.machine
        stored_key = plain_key(second_key)
        is_new = stored_key is None or machine.stored_responses.recall(stored_key.id) is None
        if is_new:  # A retry receives its stored response, and needs no parents.
            await self._recall(_parents(command), deadline)
        return await self.submit(command, deadline, second_key)

    async def _correct_items(self, command: _ByIds, reply: Settled) -> Settled:
        """Replace each `UnknownTask` item of a reply with the answer from the task's history."""
        ids = [command.id] if isinstance(command, Edit | RequestCancel) else command.ids
        pairs = list(zip(ids, reply.items, strict=True))
        unknown = {task_id: item for task_id, item in pairs if _is_unknown(item)}
        answers: dict[bytes, SettledTask] = {}
        try:
            async for outcomes in self.lookups.outcomes(unknown):
                answers.update({task.id: _answer_for(command, task) for task in outcomes})
        except NotReady:
            if len(unknown) == len(ids):  # No item took effect, so the whole call may fail.
                raise
            answers = dict.fromkeys(unknown, _NOT_READY) | answers  # The other items took effect.
        return Settled([answers.get(task_id, item) for task_id, item in pairs], reply.index)

    async def _ack_again(
        self, command: Ack | EndRuns, deadline: float, key: IdempotencyKey | None, reply: Settled
    ) -> Settled:
        """Recall the evicted parents of follow-up tasks, and retry the acks that needed them."""
        positions = [at for at, item in enumerate(reply.items) if _is_unknown(item)]
        rejected = structs.replace(command, items=[command.items[at] for at in positions])
        try:
            await self._recall(_parents(rejected), deadline)
            repeated = _settled(await self.submit(rejected, deadline, _second_key(key)))
        except NotLeader:  # This error promises no effect, but the other acks were applied.
            raise LeadershipLost("this node no longer leads; repeat the ack") from None
        except UnavailableError:  # A worker's other acks must not wait for the history.
            repeated = Settled([_NOT_READY] * len(positions), reply.index)
        items = list(reply.items)
        for position, item in zip(positions, repeated.items, strict=True):
            items[position] = item
        return Settled(items, repeated.index)

    async def _explain_upgrade(
        self, command: ClientCommand, original: asyncio.Future[Reply]
    ) -> Reply:
        """Replace `UnknownTask` with an upgrade error if old nodes prevent a parent's recall."""
        if not isinstance(command, Ack):
            if error := await self._upgrade_error(command):
                raise error
            return original.result()
        reply = _settled(original.result())  # Each ack of a batch succeeds or fails separately.
        items = list(reply.items)
        for at, ack in enumerate(command.items):
            try:
                if _is_unknown(items[at]) and (error := await self._upgrade_error(Ack([ack]))):
                    items[at] = SettledTask(None, error.code, error.message)
            except UnavailableError:
                break  # A worker's other acks have taken effect, and must not wait for the history.
        return Settled(items, reply.index)

    async def _upgrade_error(self, command: ClientCommand) -> RaftqError | None:
        """Return the error that asks for an upgrade if a parent exists only in the history."""
        async for outcomes in self.lookups.outcomes(self._evicted(_parents(command))):
            if outcomes:
                feature = f"depending on task {outcomes[0].uuid}, which has left memory,"
                error = Conflict(f"{feature} {NEEDS_ALL_NODES}", reason=ErrorReason.NEEDS_UPGRADE)
                return self.explain(error)
        return None

    def _evicted(self, task_ids: Sequence[bytes]) -> list[bytes]:
        return [task_id for task_id in task_ids if self.replica.machine.record_of(task_id) is None]

    async def _recall(self, task_ids: list[bytes], deadline: float) -> None:
        """Recall tasks within a time limit, and track which tasks are erased in the meantime.

        Raises:
            UnavailableError: A history is unavailable, or this node does not lead or is full.
        """
        deadline = min(deadline, self._loop.time() + _RECALL_SECONDS)
        recall_key = object()
        erased = self._erased_by_recall[recall_key] = set[bytes]()
        try:
            async with asyncio.timeout_at(deadline):
                await self._propose_recall(erased, task_ids, deadline)
        except TimeoutError, CommitTimeout:
            text = "finished tasks were not read from the history in time; try again"
            raise NotReady(text, retry_after_ms=limits.RETRY_AFTER_MS) from None
        except LeadershipLost:  # A recall alone has no effect that a client could observe.
            raise NotLeader("this node no longer leads") from None
        finally:
            del self._erased_by_recall[recall_key]

    async def _propose_recall(
        self, erased: set[bytes], task_ids: list[bytes], deadline: float
    ) -> None:
        """Protect the tasks in memory from eviction, and restore the others from the history.

        An erased task must not come back. `_propose_with_ids` adds to `erased` while this runs.
        """
        replica, term = self.replica, self.replica.view().term
        for start in range(0, len(task_ids), limits.STEP_CHILDREN_MAX):
            ids_to_pin = task_ids[start : start + limits.STEP_CHILDREN_MAX]
            await replica.propose(RecallTasks(ids_to_pin), deadline)
        await replica.between_entries()  # Earlier erasures are fully applied before any lookup.
        async for outcomes in self.lookups.outcomes(self._evicted(task_ids)):
            if replica.view().term != term:  # `erased` lacks the erasures of another leader.
                raise NotLeader("the leader has changed")
            to_restore = [RecalledTask.of(task) for task in outcomes if task.id not in erased]
            if not to_restore:
                continue
            if capacity_error := self.shortage():
                raise capacity_error
            await replica.propose(RecallTasks(evicted=to_restore), deadline)


def _may_meet_unknown_task(command: ClientCommand) -> bool:
    if isinstance(command, (Enqueue, Ack, EndRuns)) or type(command) in _WITH_PARENTS:
        return any([task.options and task.options.depends_on for task in new_tasks(command)])
    return True


def _parents(command: ClientCommand) -> list[bytes]:
    """Return the distinct parents of a command's tasks that it does not create itself."""
    tasks = new_tasks(command)
    new_ids = {task.id for task in tasks}
    parents = (x for task in tasks if task.options for x in task.options.depends_on)
    return [parent for parent in dict.fromkeys(parents) if parent not in new_ids]


def _second_key(key: IdempotencyKey | None) -> IdempotencyKey | None:
    """Return the key of the second proposal, because the rejection is stored under the first."""
    if key is None or plain_key(key) is None:
        return key
    return structs.replace(key, id=key_from_caller(b"recalled", key.id).id)


def _settled(reply: Reply) -> Settled:
    assert isinstance(reply, Settled)
    return reply


def _is_unknown(item: SettledTask) -> bool:
    return item.error_code == UnknownTask.code


def _answer_for(command: _ByIds, task: TaskStatus) -> SettledTask:
    """Return the state machine's answer to a confirm, cancel or edit of a finished task.

    Only duplicates succeed: cancelling a cancelled task, or confirming a confirmed, done task.
    """
    if isinstance(command, Confirm):
        needed_confirm = task.options is not None and task.options.confirm_within_ms > 0
        is_accepted = needed_confirm and task.state is TaskState.DONE
    else:
        is_accepted = not isinstance(command, Edit) and task.state is TaskState.CANCELLED
    return SettledTask(task.state, "" if is_accepted else Conflict.code)


def _forward_outcome(
    answer: asyncio.Future[Reply],
    source: asyncio.Future[Reply],
    correct: Callable[[], Coroutine[Any, Any, Reply]] | None,
) -> None:
    """Give `answer` the outcome of `source`, or of `correct()` if `source` reports `UnknownTask`.

    Cancelling `answer` cancels whichever of the two is running.
    """

    def on_done(done: asyncio.Future[Reply]) -> None:
        if done.cancelled():
            answer.cancel()
            return
        error = done.exception()
        if answer.done():
            return
        reply = None if error else done.result()
        has_unknown = isinstance(reply, Settled) and any(map(_is_unknown, reply.items))
        if correct is not None and (has_unknown or isinstance(error, UnknownTask)):
            _forward_outcome(answer, asyncio.ensure_future(correct()), None)
        elif error is not None:
            answer.set_exception(error)
        else:
            answer.set_result(done.result())

    source.add_done_callback(on_done)
    answer.add_done_callback(lambda _: source.cancel())
