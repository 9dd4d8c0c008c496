"""The history checks accept every correct execution and detect a broken state machine.

The executions are random. They use the real state machine behind a network that loses, duplicates
and delays requests and replies (see `tests/support/state_machine/executions.py`).
"""

from collections.abc import Callable, Sequence
from time import process_time

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.state_machine.executions import Execution, Settings
from tests.support.state_machine.samples import sample_of

from raftq.core.commands import clock, enqueue, lease, settle, task_end
from raftq.core.machine import Machine
from raftq.core.queues.line import ReadyLine
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.effects import Granted
from raftq.core.state.stored_responses import LeaseRequests
from raftq.core.state.table import Table
from raftq.core.tasks.task import DONE, TaskRecord
from raftq.protocol.commands import AckItem, Lease
from raftq.protocol.options import NewTask
from raftq.protocol.replies import SettledTask, TaskStatus
from raftq.selftest.checks import check_all

WORLDS = st.builds(
    Settings,
    clients=st.integers(1, 12),
    duration_ms=st.integers(1_000, 10_000),
    loss=st.sampled_from((0.0, 0.0, 0.02, 0.1, 0.4)),
    again=st.sampled_from((0.0, 0.2, 0.6)),
    delay_ms=st.sampled_from((0.5, 5.0, 80.0)),
    pauses=st.integers(0, 6),
)


@pytest.mark.slow
@settings(max_examples=examples(60), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.integers(0, 2**32), WORLDS)
def test_a_correct_execution_breaks_no_rule(seed: int, world: Settings) -> None:
    execution = Execution(seed, world).run()
    found = check_all(execution.history, execution.observations, execution.bounds)
    assert found == [], "\n".join(map(str, found[:3]))


@pytest.mark.extended
def test_the_checks_take_time_in_proportion_to_the_history() -> None:
    def seconds_per_call(duration_ms: float) -> float:
        execution = Execution(1, Settings(clients=10, duration_ms=duration_ms)).run()
        started_at = process_time()
        check_all(execution.history, execution.observations, execution.bounds)
        return (process_time() - started_at) / len(execution.history)

    assert seconds_per_call(160_000) < 4 * seconds_per_call(10_000)


# ---------------------------------------------------------------- broken machines


def _lose_acks(table: Table, item: AckItem) -> SettledTask:
    return SettledTask(DONE) if item.token % 11 == 0 else _ack(table, item)


def _accept_stale_acks(table: Table, item: AckItem) -> SettledTask:
    settled = _ack(table, item)
    return settled if settled.state is not None else SettledTask(DONE)


def _keep_other_results(table: Table, tasks: Sequence[TaskRecord], queue: ReadyQueue) -> None:
    for task in tasks:
        task.result = b"other"
    _keep_outcomes(table, tasks, queue)


def _run_twice_as_fast(table: Table, lease_advance_ms: int, wall_at_ms: int) -> None:
    _advance(table, 2 * lease_advance_ms, wall_at_ms)


def _ignore_extensions(
    table: Table, task: TaskRecord, lease_ms: int, progress: bytes | None
) -> None:
    """Answer as if the lease had been extended."""


def _shorten_delays(table: Table, queue: str, tasks: Sequence[NewTask], ids: list[bytes]) -> object:
    hasty = [
        NewTask(new.id, new.payload, new.priority, new.delay_ms // 3, new.attempts_max)
        for new in tasks
    ]
    return _store(table, queue, hasty, ids)


def _last_in_first_out(
    self: ReadyQueue, first: int, priority: int, count: int = 1, fair_key: str = ""
) -> None:
    assert not fair_key, "no task of these executions has one"
    line = self._line(priority)  # pyright: ignore[reportPrivateUsage]  # to break it
    assert isinstance(line, ReadyLine)
    returned = line.returned()
    waiting = list(line.waiting())
    for _ in (*returned, *waiting):
        line.pop()
    for sequence in (*reversed(range(first, first + count)), *waiting):
        line.append(sequence, 1)
    for sequence in returned:
        line.put_back(sequence)
    self.ready += count


def _remember_no_request(self: LeaseRequests, worker: str, request_id: str) -> tuple[int, ...]:
    return ()


def _deny_what_waits(table: Table, command: Lease) -> Granted:
    return Granted([]) if len(command.request_id) % 3 == 0 else _lease(table, command)


def _die_early(table: Table, task: TaskRecord) -> bool:
    return True


_ack = settle._ack  # pyright: ignore[reportPrivateUsage]  # to break it
_store = enqueue._store  # pyright: ignore[reportPrivateUsage]  # to break it
_lease, _advance, _keep_outcomes = lease.lease, clock.advance, task_end.keep_outcomes

BROKEN: dict[str, tuple[object, str, Callable[..., object], str]] = {
    "acks forgotten": (settle, "_ack", _lose_acks, "resurrected"),
    "stale acks accepted": (settle, "_ack", _accept_stale_acks, "stale-accepted"),
    "other results": (task_end, "keep_outcomes", _keep_other_results, "wrong-result"),
    "lease time too fast": (clock, "advance", _run_twice_as_fast, "overlap"),
    "workers robbed": (clock, "advance", _run_twice_as_fast, "robbed"),
    "extensions ignored": (settle, "_extend", _ignore_extensions, "unjust-reject"),
    "delays shortened": (enqueue, "_store", _shorten_delays, "early"),
    "last in, first out": (ReadyQueue, "push_back", _last_in_first_out, "fifo"),
    "requests forgotten": (LeaseRequests, "recall", _remember_no_request, "retry-mismatch"),
    "denies what waits": (lease, "lease", _deny_what_waits, "false-empty"),
    "dead at once": (settle, "_is_out_of_attempts", _die_early, "dead-early"),
}


def _rules_found(rule: str) -> set[str]:
    found: set[str] = set()
    for seed in range(12):
        quiet = Settings(clients=2, loss=0, again=0, delay_ms=1, pauses=1)
        execution = Execution(seed, quiet if seed % 2 else Settings()).run()
        all_found = check_all(execution.history, execution.observations, execution.bounds)
        found |= {each.rule for each in all_found}
        if rule in found:
            break
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", sample_of(BROKEN, list(BROKEN)[::4]))
def test_broken_state_machine_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, method, replacement, rule = BROKEN[name]
    monkeypatch.setattr(owner, method, replacement)
    assert rule in _rules_found(rule)


@pytest.mark.extended
def test_stale_read_is_detected() -> None:
    found: set[str] = set()
    for seed in range(12):
        execution = Execution(seed)
        execution.read_task = _first_shown(execution.machine)
        execution.run()
        all_found = check_all(execution.history, execution.observations, execution.bounds)
        found |= {each.rule for each in all_found}
    assert "stale-read" in found


def _first_shown(machine: Machine) -> Callable[[bytes], TaskStatus | None]:
    """Return a read that shows each task as it was when it was read first."""
    shown: dict[bytes, TaskStatus] = {}

    def task(task_id: bytes) -> TaskStatus | None:
        status = machine.task(task_id)
        return None if status is None else shown.setdefault(task_id, status)

    return task
