"""Mutations of feeds, rounds, signals that start a task, graceful cancellation and recalls."""

from msgspec.structs import replace

from raftq.core.commands import feeds, lifecycle, open_waits, recall, task_end
from raftq.core.state.effects import ResultWritten
from raftq.core.state.feeds import Feeds
from raftq.core.state.released_results import ReleasedResults
from raftq.core.state.signal_keys import SignalKeys
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import TaskRecord
from raftq.history import feeds as stored_feeds
from raftq.protocol.feeds import FeedBatch
from raftq.protocol.history import Erase
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.selftest.patching import Inside, Patch, around, returning, wrapping
from raftq.selftest.simulation.mutations.mutation import mutation
from raftq.server.admission.lease_gate import LeaseGate
from raftq.server.admission.working_room import WorkingRoom
from raftq.server.history.recorder import Recorder


@mutation("feed-fencing", "a worker emits without its lease", "feeds", rule="stale-emit")
@around(feeds, "emit")
def _unfenced(emit: Inside, table: Table, batch: FeedBatch) -> object:
    token = batch.token if batch.token in table.by_token else table.last_token
    return emit(table, replace(batch, token=token))


@mutation(
    "feed-once", "items that are sent again are appended again", "feeds", rule="feed-position"
)
@around(feeds, "emit")
def _always_appending(emit: Inside, table: Table, batch: FeedBatch) -> object:
    task = table.by_token.get(batch.token)
    return emit(table, replace(batch, after=table.feeds.position_of(task.sequence if task else 0)))


@mutation("round-signals", "a new round drops the unread signals", "rounds", rule="signal-lost")
@around(lifecycle, "_next_round")
def _without_signals(next_round: Inside, old: Durable, payload: bytes) -> object:
    return next_round(replace(old, signals=()), payload)


@mutation("round-payload", "a new round keeps the old arguments", "rounds", rule="round-payload")
@around(lifecycle, "_next_round")
def _with_old_payload(next_round: Inside, old: Durable, payload: bytes) -> object:
    return next_round(old, (old.lifecycle and old.lifecycle.payload) or payload)


@mutation(
    "cancel-order",
    "a cancellation request overtakes earlier signals",
    "graceful-cancel",
    rule="cancel-request",
)
@around(Durable, "request_cancellation")
def _before_signals(request: Inside, durable: Durable, grace_ms: int) -> None:
    signals, durable.signals = durable.signals, ()
    request(durable, grace_ms)
    durable.signals = signals


@mutation(
    "losing-timers",
    "a wait that has lost starts its timer again",
    "open-waits",
    rule="timer-restarted",
)
@around(open_waits, "started")
def _with_new_timers(started: Inside, table: Table, _: Durable, waits: object) -> object:
    return started(table, Durable(), waits)


@mutation("recall-retention", "a held task keeps a retention time that snapshots omit", "recalls")
@around(task_end, "evict")
def _keeping_retention(evict: Inside, table: Table, tasks: list[TaskRecord]) -> None:
    held = [(task, task.retained_since_ms) for task in tasks if task.id in table.held]
    evict(table, tasks)
    for task, since_ms in held:
        task.retained_since_ms = since_ms


def _unrecorded(kind: type) -> list[Patch]:
    """Return a patch that hides the events of one type from the history only."""

    def without(record: Inside, recorder: Recorder, applied: Inside) -> None:
        events = applied.history_events
        applied.history_events = [event for event in events if not isinstance(event, kind)]
        record(recorder, applied)
        applied.history_events = events

    return [wrapping(Recorder, "on_applied", without)]


@mutation("feed-history", "items that have left the cache are lost", "feeds", rule="feed-items")
def _feed_history() -> list[Patch]:
    return returning(stored_feeds, "read", [])


@mutation("feeds-dump", "snapshots leave feeds out", "feeds", rule="feed-latest")
def _feeds_dump() -> list[Patch]:
    return returning(Feeds, "rows", [])


@mutation(
    "signal-once", "a signal stays unread after it has ended a wait", "rounds", rule="signal-twice"
)
def _signal_once() -> list[Patch]:
    return returning(Durable, "take_signal", None)


@mutation(
    "start-once",
    "a signal starts a successor of a task that is still open",
    "rounds",
    rule="started-twice",
)
def _start_once() -> list[Patch]:
    return returning(lifecycle, "is_closed", True)


@mutation(
    "cancel-deadline", "a task outlives its grace period", "graceful-cancel", rule="grace-period"
)
def _cancel_deadline() -> list[Patch]:
    return returning(Table, "set_grace_timer", None)


@mutation("signal-keys", "the key of a signal is not kept", "open-waits", rule="signal-key")
def _signal_keys() -> list[Patch]:
    return returning(SignalKeys, "add", None)


@mutation(
    "chosen-lease",
    "a woken task waits behind the tasks that are held back",
    "held-backlog",
    rule="held-back",
)
def _chosen_lease() -> list[Patch]:
    return returning(LeaseGate, "chosen", [])


@mutation("working-room", "a full node starts no task", "full-memory", rule="stalled-when-full")
def _working_room() -> list[Patch]:
    return returning(WorkingRoom, "left", 0)


@mutation(
    "spill", "a full node keeps the results for a join", "full-memory", rule="stalled-when-full"
)
def _spill() -> list[Patch]:
    return [(Since, "SPILLING", ENTRY_VERSION + 1)]


@mutation("early-release", "a full node keeps new results", "full-memory", rule="stalled-when-full")
def _early_release() -> list[Patch]:
    return [(Since, "EARLY_RESULT_RELEASE", ENTRY_VERSION + 1)]


@mutation(
    "result-lookup", "a conditional write sees only memory", "full-memory", rule="result-replaced"
)
def _result_lookup() -> list[Patch]:
    return returning(ReleasedResults, "add", None)


@mutation("recall", "an evicted task is not brought back", "recalls", rule="not-recalled")
def _recall() -> list[Patch]:
    return returning(recall, "_restore", None)


@mutation("recall-erased", "the history keeps an erased task", "recalls", rule="erased-recalled")
def _recall_erased() -> list[Patch]:
    return _unrecorded(Erase)


@mutation(
    "released-results",
    "a result leaves memory although no history has it",
    "recalls",
    rule="result-lost",
)
def _released_results() -> list[Patch]:
    return _unrecorded(ResultWritten)
