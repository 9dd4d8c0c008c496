"""Creating, leasing and acking tasks in batches has the effect of doing so one by one."""

from random import Random

import pytest
from tests.support.examples import examples
from tests.support.state_machine.comparison import Pair, restore_layout
from tests.support.state_machine.machines import START_AT_MS, Driver, effects_of, entry, task_id
from tests.support.state_machine.samples import seeds
from tests.support.state_machine.tenant_logs import TenantLog

from raftq.core.commands import enqueue, execute, lease, readiness, settle
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Enqueue,
    Fail,
    FailItem,
    Lease,
    RecalledTask,
    RecallTasks,
    SetLimit,
    WorkerLease,
)
from raftq.protocol.fields import OnConflict, TaskState
from raftq.protocol.options import KeyLimit, NewTask, TaskOptions
from raftq.protocol.replies import Settled
from raftq.protocol.versions import ENTRY_VERSIONS_READABLE
from raftq.protocol.wire.entries import encode_entry

ENTRIES = 12
TASKS_PER_ENTRY = 15
PAYLOADS = (b"", b"1234", b"\x94\x01\xa1f\x90\x80")


def random_options(random, earlier_ids, now_ms):
    """Return options that often affect other tasks, but rarely get the whole enqueue rejected."""
    if random.random() < 0.1:
        return TaskOptions(debounce_key="d")
    choices = [
        {"name": random.choice("abcdefg")},
        {"name": random.choice("abcdefg")},
        {"result_ttl_ms": random.choice([1, 90_000])},
        {"crashes_max": 2},
        {"order_key": random.choice("ab")},
        {"limit_key": random.choice("ab")},
        {"fair_key": random.choice("aü")},
        {"expires_at_ms": now_ms + random.choice([-1, 0, 1, 900])},
        {"expires_after_ms": random.choice([1, 700])},
        {"confirm_within_ms": 500, "check_queue": random.choice([None, "b", "check"])},
        {"depends_on": [random.choice(earlier_ids[-20:])] if earlier_ids else []},
        {
            "unique_key": str(random.randrange(12)),
            "unique_ms": random.choice([0, 800]),
            "on_conflict": random.choice([OnConflict.EXISTING, OnConflict.REPLACE]),
        },
    ]
    chosen = random.sample(choices, random.randrange(4))
    return TaskOptions(**{name: value for each in chosen for name, value in each.items()})


def random_entries(random, version):
    ids, now_ms = [], START_AT_MS
    for number in range(ENTRIES):
        now_ms += random.choice([0, 1, 600])
        tasks = []
        for _ in range(random.randint(1, TASKS_PER_ENTRY)):
            options = random_options(random, ids, now_ms) if random.random() < 0.9 else None
            ids.append(random.randbytes(16))
            task = NewTask(
                ids[-1],
                random.choice(PAYLOADS),
                priority=random.choice([0, 5, 5]),
                delay_ms=random.choice([0, 0, 0, 0, 500]),
                attempts_max=random.randrange(3),
                not_before_at_ms=random.choice([0, 0, 0, 0, now_ms, now_ms + 1]),
                options=options,
            )
            tasks.append(task)
        queue, size = random.choice("ab"), random.choice([1, 3, TASKS_PER_ENTRY])
        request = (["a", "b"], random.choice([2, 9]), 500, "w", str(number))
        commands = [
            SetLimit("a", KeyLimit(concurrency=1)),
            *[Enqueue(queue, tasks[at : at + size]) for at in range(0, len(tasks), size)],
            WorkerLease(*request, 4) if version >= 6 and number % 2 else Lease(*request),
            Fail([FailItem(token, "no", is_final=True) for token in range(1, len(ids) + 1, 4)]),
            *[Ack([AckItem(token)]) for token in range(1, len(ids)) if random.random() < 0.6],
        ]
        if random.random() < 0.2:
            commands.append(Cancel([x for x in ids[-30:] if random.random() < 0.7] or ids[:1]))
        yield encode_entry(version, 300, now_ms, commands)


def apply_all(entries):
    machine, effects = Machine(), []
    for index, raw in enumerate(entries, 1):
        applied = machine.apply(raw, index)
        assert applied.rejected is None and applied.errors == 0, applied
        machine.check_invariants()
        applied.replies = [machine.answer(reply) for reply in applied.replies]
        applied.events = [(x.state, x.queue, each) for x in applied.events for each in x.ids]
        effects.append((effects_of(applied), machine.state_hash, list(machine.dump())))
    return effects


@pytest.mark.parametrize("version", sorted(ENTRY_VERSIONS_READABLE))
@pytest.mark.parametrize("batch_size", [3, limits.NEW_OBJECTS_AT_ONCE])
@pytest.mark.parametrize("seed", seeds(2, max(2, examples(10))))
def test_batches_have_the_effect_of_single_tasks(version, seed, batch_size):
    entries = list(random_entries(Random(f"{version} {batch_size} {seed}"), version))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TASK_NAMES_MAX", 3)
        patch.setattr(limits, "NEW_OBJECTS_AT_ONCE", batch_size)
        patch.setattr(limits, "NEW_AT_ONCE", 2 * batch_size)
        batched = apply_all(entries)
        patch.setattr(limits, "NEW_OBJECTS_AT_ONCE", 1)
        patch.setattr(readiness, "is_independent", lambda *_: False)
        patch.setattr(enqueue, "needs_plan", lambda *_: True)
        patch.setattr(lease, "_take_unconstrained", lambda *_: [])
        patch.setattr(settle, "_finish_run", lambda *_: 0)
        assert batched == apply_all(entries)


def entries_with_limits(seed):
    """Yield entries of which every third one also acks several leases at once."""
    log, pair = TenantLog(seed), Pair()
    commands = log.first_commands()
    for number in range(40):
        step_ms = log.step_ms()
        pair.apply(commands, step_ms, step_ms)
        yield entry(*commands, lease_ms=step_ms, wall_at_ms=pair.wall_at_ms)
        commands = log.commands(pair.scene())
        if number % 3 == 0:
            tokens = [task.token for task in pair.model.world.tasks if task.lease]
            commands.append(Ack([AckItem(token) for token in [1, *tokens]]))


@pytest.mark.parametrize("seed", seeds(6, examples(40)))
def test_batched_acks_behind_limits_have_the_effect_of_single_ones(seed, monkeypatch):
    restore_layout(monkeypatch)
    entries = list(entries_with_limits(seed))
    batched = apply_all(entries)
    monkeypatch.setattr(settle, "_finish_run", lambda *_: 0)
    assert batched == apply_all(entries)


def test_large_enqueue_pauses_between_batches_with_a_consistent_state():
    """The enqueue also crosses a block of the task store."""
    counts = set()

    def check():
        if machine.live_tasks not in counts:
            counts.add(machine.live_tasks)
            machine.check_invariants()

    machine = Machine(pause=check)
    tasks = [
        NewTask(task_id(n), b"", delay_ms=n % 7 // 6, options=TaskOptions(unique_key=str(n)))
        for n in range(1_100)
    ]
    assert machine.apply(entry(Enqueue("q", tasks), wall_at_ms=START_AT_MS), 1).errors == 0
    machine.check_invariants()
    assert any(0 < count < len(tasks) for count in counts)


def test_enqueues_of_one_entry_compete_for_a_unique_key():
    options, machine = TaskOptions(unique_key="k"), Machine()
    commands = [Enqueue("q", [NewTask(task_id(n), b"", options=options)]) for n in (1, 2)]
    _, second = machine.apply(entry(*commands), 1).replies
    assert second.code == "key_taken" and machine.live_tasks == 1


def test_batched_lease_skips_a_recalled_call_whose_position_was_inherited():
    driver, options = Driver(), TaskOptions(debounce_key="d")
    for number in (1, 2):
        driver.one(Enqueue("q", [NewTask(task_id(number), b"", options=options)]))
    driver.one(Enqueue("q", [NewTask(task_id(3), b"")]))
    driver.forget()
    assert driver.machine.task(task_id(1)) is None
    driver.one(RecallTasks(evicted=[RecalledTask(task_id(1), 1, "q", TaskState.CANCELLED)]))
    leases = driver.one(Lease(["q"], 2, 500, "w", "r")).leases
    assert [each.task_id for each in leases] == [task_id(2), task_id(3)]


@pytest.mark.parametrize(("options", "state"), [(None, "blocked"), (TaskOptions(), "ready")])
def test_only_an_enqueue_with_options_continues_pending_notifications(monkeypatch, options, state):
    driver = Driver()
    child = NewTask(task_id(2), b"", options=TaskOptions(depends_on=[task_id(1)]))
    driver.apply(Enqueue("q", [NewTask(task_id(1), b""), child]), Lease(["q"], 1, 500, "w", "r"))
    # A real ack leaves notifications pending only when its entry can make no more of them.
    monkeypatch.setattr(execute, "_settled", lambda table, items: Settled(items, table.index))
    driver.apply(Ack([AckItem(1)]), Enqueue("q", [NewTask(task_id(3), b"", options=options)]))
    assert driver.machine.task(child.id).state == state
