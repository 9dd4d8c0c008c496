"""Mutations of the state machine, the nodes' request handling and the client's retries."""

from collections.abc import Sequence
from itertools import count
from typing import Final, cast

from msgspec.structs import replace

from raftq.client.transport import retries as retries_module
from raftq.client.transport.retries import ClusterTransport
from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.leader.proposer import Proposer
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.core.commands import enqueue as enqueue_module
from raftq.core.commands import execute as execute_module
from raftq.core.commands import lease as lease_module
from raftq.core.commands import settle as settle_module
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.core.state.stored_responses import LeaseRequests, StoredResponses, UsedKeys
from raftq.core.tasks.names import Names
from raftq.core.tasks.task import READY
from raftq.protocol.calls import Call, LeaseCall
from raftq.protocol.commands import Command, Enqueue, Requeue
from raftq.protocol.errors import NoLeader
from raftq.protocol.fields import TaskId
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Leased
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.selftest.patching import Inside, Patch, around, replaces, returning, wrapping
from raftq.selftest.simulation.mutations.mutation import mutation
from raftq.server.service import Service

_PARTITIONS: Final = ("no-majority", "partitions", "mixed")


@replaces(retries_module, "_at_deadline")
def _last_error(last: NoLeader, may_have_happened: bool) -> NoLeader:
    return last


@mutation(
    "lost-leadership",
    "commands in flight at a loss of leadership are reported as failed",
    *_PARTITIONS,
)
def _lost_leadership() -> list[Patch]:
    def certain(lose: Inside, self: Inside) -> None:
        in_flight, self._in_flight = self._in_flight, {}
        lose(self)
        for batch in in_flight.values():
            for item in batch:
                if not item.future.done():
                    item.future.set_exception(NoLeader("this node lost leadership"))

    return [
        wrapping(Proposer, "lose_leadership", certain),
        *_last_error(),
    ]


@mutation(
    "commit-timeout",
    "commands that are not committed in time are reported as failed",
    *_PARTITIONS,
)
def _commit_timeout() -> list[Patch]:
    def expire(self: Inside, now: float) -> None:
        for batch in self._in_flight.values():
            for item in batch:
                if item.deadline <= now and not item.future.done():
                    item.future.set_exception(NoLeader("not committed before the deadline"))

    return [(Proposer, "expire", expire), *_last_error()]


@mutation("lost-link", "forwarded commands are reported as failed when the link breaks", "one-door")
@replaces(Forwarder, "on_link_down")
def _lost_link(self: Inside, peer: str) -> None:
    for leader, future in self._pending.values():
        if leader == peer and not future.done():
            future.set_exception(NoLeader(f"the connection to {peer} broke"))


@mutation(
    "client-outcome",
    "the client reports a failure although an earlier attempt may have succeeded",
    *_PARTITIONS,
)
@replaces(retries_module, "_at_deadline")
def _client_outcome(last: Exception, may_have_happened: bool) -> Exception:
    return NoLeader(f"no answer before the deadline ({last})")


@mutation(
    "late-callers", "a reply for a caller who has gone raises in PySyncObj's loop", "takeovers"
)
@replaces(Proposer, "_resolve")
def _late_callers(self: Inside, number: int, result: object, is_committed: bool) -> None:
    batch: list[Inside] = self._in_flight.pop(number, None) or []
    replies = result.replies if isinstance(result, Applied) else []
    for item, reply in zip(batch, replies, strict=False):
        item.future.set_result(self._state.machine.answer(reply))
    if self._waiting:
        self._wake()


@mutation("client-ids", "the client retries a call with new ids", "crashes", "mixed")
@around(ClusterTransport, "_attempt")
def _client_ids(
    attempt: Inside, self: Inside, address: object, call: Call, *rest: object
) -> object:
    if isinstance(call, Enqueue):
        tasks = [replace(task, id=self._random.randbytes(16)) for task in call.tasks]
        call = Enqueue(call.queue, tasks)
    return attempt(self, address, call, *rest)


@mutation("enqueue-once", "an id that was enqueued before makes a new task", "crashes")
@around(enqueue_module, "_enqueue_unplanned")
def _enqueue_once(
    enqueue: Inside, table: Inside, queue: str, new_tasks: Sequence[NewTask]
) -> object:
    tasks = table.tasks
    for new in new_tasks:
        sequence = tasks.find(new.id)
        if sequence and tasks.get(sequence).lease is None:
            tasks.ids.remove([(new.id, sequence)])
    return enqueue(table, queue, new_tasks)


@mutation(
    "retry-memory", "a task whose outcome is evicted leaves no tombstone", "large-results", "mixed"
)
def _retry_memory() -> list[Patch]:
    """Evict tasks without a tombstone, as entries of version 2 do."""
    return [(Since, "TOMBSTONES", ENTRY_VERSION + 1)]


@mutation("fencing", "the token of a lost lease is accepted", "freezes")
def _fencing() -> list[Patch]:
    def keeping(
        grant: Inside, table: Inside, queue: Inside, tasks: Inside, *rest: object
    ) -> object:
        old = table.by_token.copy()
        granted = grant(table, queue, tasks, *rest)
        table.by_token.update({token: known for token, known in old.items() if known in tasks})
        return granted

    def remembering(run_out: Inside, table: Inside, task: Inside) -> None:
        run_out(table, task)
        table.by_token[task.token] = task

    return [
        wrapping(lease_module, "grant", keeping),
        wrapping(settle_module, "run_out", remembering),
    ]


@mutation("apply-shell", "a bug in a command's handler escapes from the state machine", "calm")
@replaces(execute_module, "_execute_shielded")
def _apply_shell(table: Inside, command: Command, _applied: Applied) -> object:
    """Add a bug to a handler, and remove the exception shield around it."""
    if isinstance(command, Requeue) and any(item.delay_ms for item in command.items):
        raise ZeroDivisionError
    return execute_module.execute(table, command)


@mutation(
    "empty-answers",
    "a deposed leader reports an empty queue",
    "lonely",
    not_shown_because="empty responses are not checked while an earlier call may be in flight, "
    "and a deposed leader steps down during that time",
    shown_by="tests/unit/server/test_service.py::"
    "test_an_empty_lease_answer_is_confirmed_by_a_quorum",
)
@around(Service, "_lead")
async def _empty_answers(lead: Inside, self: Inside, call: Call, deadline: float) -> object:
    if isinstance(call, LeaseCall):
        return cast("Leased", await self._lease(call, deadline))
    return await lead(self, call, deadline)


@mutation("whole-dump", "a snapshot leaves something out", "lagging", "mixed")
@around(ReplicatedState, "install")
def _whole_dump(
    install: Inside, self: Inside, machine: Inside, payloads: Inside, index: int
) -> None:
    machine._table.lease_requests = LeaseRequests()
    install(self, machine, payloads, index)


@mutation("determinism", "replicas differ in what they mix into their state", "calm")
def _determinism() -> list[Patch]:
    grants_of_all_nodes = count()

    def varied(grant: Inside, table: Inside, *rest: object) -> None:
        grant(table, *rest)
        table.mix(next(grants_of_all_nodes))

    return [wrapping(lease_module, "grant", varied)]


@mutation("lease-once", "a retried lease call grants other leases", "crashes", "mixed")
def _lease_once() -> list[Patch]:
    return returning(LeaseRequests, "recall", ())


@mutation(
    "first-answers",
    "a retried call is executed again, or rejected because it was executed",
    "flapping",
)
def _first_answers() -> list[Patch]:
    return returning(StoredResponses, "recall", None)


@mutation(
    "read-only-queries", "a query on one node moves a task to the front of its queue", "backlog"
)
@around(Machine, "why")
def _read_reorders_queue(why: Inside, self: Inside, task_id: TaskId) -> object:
    tasks = self._table.tasks
    task = tasks.get(tasks.find(task_id))
    if task.state is READY and task.extras is None:
        queue = self._table.queues[task.queue]
        queue.remove(task.sequence, task.priority)
        queue.push_front(task.sequence, task.priority)
    return why(self, task_id)


@mutation(
    "used-keys", "an idempotency key is evicted together with its response", "exhausted-limits"
)
def _used_keys() -> list[Patch]:
    return returning(UsedKeys, "add", None)


@mutation(
    "unnumbered-names", "a task loses its name while all numbers are in use", "exhausted-limits"
)
@around(Names, "count_new")
def _without_overflow(count_new: Inside, names: Names, tasks: object, _: object) -> object:
    return count_new(names, tasks, False)
