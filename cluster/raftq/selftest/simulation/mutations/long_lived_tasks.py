"""Mutations of feeds, rounds, signals that start a task, graceful cancellation and recalls."""

from typing import Final

from msgspec.structs import replace

from raftq.core.commands import feeds, lifecycle, open_waits, recall, task_end
from raftq.core.state.feeds import Feeds
from raftq.core.state.history_events import ResultWritten
from raftq.core.state.signal_keys import SignalKeys
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import TaskRecord
from raftq.history import feeds as stored_feeds
from raftq.protocol.feeds import FeedBatch
from raftq.protocol.history import Erase
from raftq.selftest.patching import Patch
from raftq.selftest.simulation.mutations.mutation import Inside, Mutation, around, returning
from raftq.server.admission.lease_gate import LeaseGate
from raftq.server.history.recorder import Recorder


@around(feeds, "emit")
def _unfenced(emit: Inside, table: Table, batch: FeedBatch) -> object:
    token = batch.token if batch.token in table.by_token else table.last_token
    return emit(table, replace(batch, token=token))


@around(feeds, "emit")
def _always_appending(emit: Inside, table: Table, batch: FeedBatch) -> object:
    task = table.by_token.get(batch.token)
    return emit(table, replace(batch, after=table.feeds.position_of(task.sequence if task else 0)))


@around(lifecycle, "_next_round")
def _without_signals(next_round: Inside, old: Durable, payload: bytes) -> object:
    return next_round(replace(old, signals=()), payload)


@around(lifecycle, "_next_round")
def _with_old_payload(next_round: Inside, old: Durable, payload: bytes) -> object:
    return next_round(old, (old.lifecycle and old.lifecycle.payload) or payload)


@around(Durable, "request_cancellation")
def _before_signals(request: Inside, durable: Durable, grace_ms: int) -> None:
    signals, durable.signals = durable.signals, ()
    request(durable, grace_ms)
    durable.signals = signals


@around(open_waits, "started")
def _with_new_timers(started: Inside, table: Table, _: Durable, waits: object) -> object:
    return started(table, Durable(), waits)


@around(task_end, "evict")
def _keeping_retention(evict: Inside, table: Table, tasks: list[TaskRecord]) -> None:
    held = [(task, task.retained_since_ms) for task in tasks if task.id in table.held]
    evict(table, tasks)
    for task, since_ms in held:
        task.retained_since_ms = since_ms


def _unrecorded(kind: type) -> list[Patch]:
    @around(Recorder, "on_applied")
    def without(record: Inside, recorder: Recorder, applied: Inside) -> None:
        events = applied.history_events
        applied.history_events = [event for event in events if not isinstance(event, kind)]
        record(recorder, applied)
        applied.history_events = events

    return without()


# fmt: off
MUTATIONS: Final[dict[str, Mutation]] = {
    "feed-fencing": Mutation("a worker emits without its lease",
        _unfenced, ("feeds",), rule="stale-emit"),
    "feed-once": Mutation("items that are sent again are appended again",
        _always_appending, ("feeds",), rule="feed-position"),
    "feed-history": Mutation("items that have left the cache are lost",
        lambda: returning(stored_feeds, "read", []), ("feeds",), rule="feed-items"),
    "feeds-dump": Mutation("snapshots leave feeds out",
        lambda: returning(Feeds, "rows", []), ("feeds",), rule="feed-latest"),
    "round-signals": Mutation("a new round drops the unread signals",
        _without_signals, ("rounds",), rule="signal-lost"),
    "round-payload": Mutation("a new round keeps the old arguments",
        _with_old_payload, ("rounds",), rule="round-payload"),
    "signal-once": Mutation("a signal stays unread after it has ended a wait",
        lambda: returning(Durable, "take_signal", None), ("rounds",), rule="signal-twice"),
    "start-once": Mutation("a signal starts a successor of a task that is still open",
        lambda: returning(lifecycle, "is_closed", True), ("rounds",), rule="started-twice"),
    "cancel-order": Mutation("a cancellation request overtakes earlier signals",
        _before_signals, ("graceful-cancel",), rule="cancel-request"),
    "cancel-deadline": Mutation("a task outlives its grace period",
        lambda: returning(Table, "set_grace_timer", None), ("graceful-cancel",),
        rule="grace-period"),
    "signal-keys": Mutation("the key of a signal is not kept",
        lambda: returning(SignalKeys, "add", None), ("open-waits",), rule="signal-key"),
    "losing-timers": Mutation("a wait that has lost starts its timer again",
        _with_new_timers, ("open-waits",), rule="timer-restarted"),
    "chosen-lease": Mutation("a woken task waits behind the tasks that are held back",
        lambda: returning(LeaseGate, "chosen", []), ("held-backlog",), rule="held-back"),
    "recall": Mutation("an evicted task is not brought back",
        lambda: returning(recall, "_restore", None), ("recalls",), rule="not-recalled"),
    "recall-retention": Mutation("a held task keeps a retention time that snapshots omit",
        _keeping_retention, ("recalls",)),
    "recall-erased": Mutation("the history keeps an erased task",
        lambda: _unrecorded(Erase), ("recalls",), rule="erased-recalled"),
    "released-results": Mutation("a result leaves memory although no history has it",
        lambda: _unrecorded(ResultWritten), ("recalls",), rule="result-lost"),
}
# fmt: on
