"""A full node finishes its accepted work, and its state stays within the working room.

The node of these tests always appears full, so nothing but the room lets it work.
"""

import asyncio

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.full_leader import (
    KEYED,
    ROOM_BYTES,
    WINDOW,
    FullLeader,
    dying,
    shrink_room,
)
from tests.support.state_machine.machines import task_id

from raftq.core.tasks import tombstones
from raftq.core.tasks.spill import keep_in_memory
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Edit,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    RecordStep,
    SetLimit,
    SetQueue,
    Signal,
    Suspend,
    SuspendItem,
    Sweep,
)
from raftq.protocol.errors import ErrorReason, RateLimited
from raftq.protocol.fields import SweepAction
from raftq.protocol.limits import KIB, MIB
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, TaskFilter, TaskOptions
from raftq.protocol.values import SetResult
from raftq.selftest.memory_spill import SpilledInMemory
from raftq.server.admission.working_room import Purpose

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_room(monkeypatch):
    shrink_room(monkeypatch)


def returning(size_bytes):
    return lambda leader, lease: leader.write(Ack([AckItem(lease.token, bytes(size_bytes))]))


def fanning_out(**widths):
    """The payload "a" has `widths["a"]` follow-ups with the payload "b", and so on."""

    async def handler(leader, lease):
        width = widths.get(lease.payload.decode(), 0)
        follow_ups = leader.follow_ups(width, bytes([lease.payload[0] + 1])) if width else []
        await leader.write(Ack([AckItem(lease.token, None, follow_ups)]))

    return handler


async def paging(leader, lease):
    follow_ups = []
    if 0 < len(lease.payload) < 20:
        follow_ups = leader.follow_ups(39, b"") + leader.follow_ups(1, lease.payload + b"a")
    await leader.write(Ack([AckItem(lease.token, None, follow_ups)]))


async def bridged_fan_out(leader, lease):
    for _ in range(20 if lease.payload == b"a" else 0):
        await leader.write(EnqueueFollowUps(leader.follow_ups(1, b"b")))
    await leader.write(Ack([AckItem(lease.token)]))


async def two_steps(leader, lease):
    for name in ("first", "second"):
        await leader.write(RecordStep(lease.token, name, bytes(2 * KIB)))
    await leader.write(Ack([AckItem(lease.token, bytes(300))]))


async def storing_a_value(leader, lease):
    await leader.write(SetResult(str(lease.token), 1, bytes(5 * KIB)))
    await leader.write(Ack([AckItem(lease.token)]))
    leader.replica.wall_ms += 1_000


@pytest.mark.parametrize(
    ("handler", "tasks"),
    [
        pytest.param(returning(300), 1_000, id="small results"),
        pytest.param(returning(MIB // 4), 20, id="results as large as the room"),
        pytest.param(fanning_out(a=1, b=1), 200, id="chains"),
        pytest.param(fanning_out(a=40), 30, id="fan-outs"),
        pytest.param(fanning_out(a=20, b=20), 3, id="fan-outs that fan out"),
        pytest.param(fanning_out(a=6, b=6, c=6, d=6), 1, id="a deep tree"),
        pytest.param(fanning_out(a=40, b=3, c=3), 5, id="trees behind a full room"),
        pytest.param(paging, 1, id="pages whose last follow-up is the next page"),
        pytest.param(bridged_fan_out, 40, id="fan-outs of a bridge"),
        pytest.param(two_steps, 300, id="steps"),
        pytest.param(storing_a_value, 100, id="values"),
    ],
)
@in_virtual_time
async def test_a_full_node_drains_within_its_room(handler, tasks):
    leader = FullLeader()
    leader.enqueue(count=tasks, payload=b"a", options=KEYED)
    before_bytes = leader.machine.held_bytes
    await leader.work(handler)
    assert not leader.unfinished()
    assert leader.peak_bytes < before_bytes + ROOM_BYTES * Purpose.FINISH // 100 + MIB // 4


def enqueue_joins(leader, joins, members):
    for _ in range(joins):
        parents = [NewTask(next(leader.ids), b"") for _ in range(members)]
        options = TaskOptions(depends_on=[parent.id for parent in parents])
        leader.apply(Enqueue("q", [*parents, NewTask(next(leader.ids), b"", options=options)]))


@pytest.mark.parametrize(
    ("joins", "members", "size_bytes"), [(600, 1, 900), (30, 20, 900), (1, 200, 10 * KIB)]
)
@in_virtual_time
async def test_chains_and_joins_finish_although_their_results_exceed_the_room(
    joins, members, size_bytes
):
    leader = FullLeader(spill=SpilledInMemory)
    enqueue_joins(leader, joins, members)
    await leader.work(returning(size_bytes))
    assert not leader.unfinished()


@in_virtual_time
async def test_a_join_whose_results_cannot_be_spilled_stops_at_the_end_of_the_room():
    leader = FullLeader()
    enqueue_joins(leader, 1, 200)
    await leader.work(returning(10 * KIB))
    assert leader.unfinished() > 150 and "outcomes" in leader.finding().text


@pytest.mark.parametrize(("used_percent", "passes"), [(90, False), (97, True)])
@in_virtual_time
async def test_the_next_link_of_a_chain_passes_the_backlog_only_on_a_full_node(
    used_percent, passes
):
    leader = FullLeader()
    leader.used_percent = used_percent
    enqueue_joins(leader, 3 * WINDOW, 1)
    leader.apply(Ack([AckItem(lease.token) for lease in await leader.take()]))
    await asyncio.sleep(1)
    tasks = [leader.machine.record_of(lease.task_id) for lease in await leader.take()]
    assert {task.extras is not None for task in tasks} == {passes}


@pytest.mark.parametrize(("spill", "drains"), [(SpilledInMemory, True), (keep_in_memory, False)])
@in_virtual_time
async def test_spilled_ids_of_finished_follow_ups_leave_room_for_more(spill, drains, monkeypatch):
    monkeypatch.setattr(tombstones, "PER_CHUNK", 32)
    leader = FullLeader(spill=spill)
    leader.enqueue(count=120, payload=b"a")
    leader.enqueue("mail", 20)
    await leader.work(fanning_out(a=40))
    await leader.work(returning(300), "mail")
    assert (not leader.unfinished()) is drains and not leader.unfinished("mail")


@pytest.mark.parametrize(("concurrency", "of_key"), [(None, 99), (1, 99), (3, 99), (None, 2)])
@pytest.mark.parametrize("queues", ["q", "qr", "qrstu"])
@in_virtual_time
async def test_a_tree_finishes_in_what_dead_tasks_have_left_of_the_room(
    queues, concurrency, of_key
):
    async def handler(leader, lease):
        depth = len(lease.payload)
        follow_ups = leader.follow_ups(5, bytes(depth + 1), queues[depth % len(queues)])
        await leader.write(Ack([AckItem(lease.token, None, follow_ups if depth < 5 else [])]))

    leader = FullLeader()
    leader.enqueue(payload=b"a")
    leader.enqueue("broken", 66)
    await leader.work(dying, "broken")
    assert leader.reserve.room.left(leader.machine, Purpose.GROW) < 0
    leader.apply(*[SetQueue(queue, QueueChanges(concurrency=concurrency)) for queue in queues])
    leader.apply(SetLimit("k", KeyLimit(concurrency=of_key)))
    await leader.work(handler, *queues)
    assert not any(map(leader.unfinished, queues))


@pytest.mark.parametrize("options", [None, KEYED], ids=["unlimited parents", "limited parents"])
@in_virtual_time
async def test_fan_outs_drain_through_the_limit_of_their_follow_ups(options):
    async def handler(leader, lease):
        leased = [task for task in leader.machine.leased_records() if task.lease and task.extras]
        assert sum(not leader.reserve.room.has_waiting_fan_out(task) for task in leased) <= 2
        await fanning_out(a=40)(leader, lease)

    leader = FullLeader()
    leader.apply(SetLimit("k", KeyLimit(concurrency=2)))
    leader.enqueue(count=20, payload=b"a", options=options)
    await leader.work(handler)
    assert not leader.unfinished()


@pytest.mark.parametrize("options", [None, TaskOptions(fair_key="other")])
@in_virtual_time
async def test_a_busy_limit_key_of_the_newest_tasks_holds_back_no_other_task(options):
    async def handler(leader, lease):
        await asyncio.sleep(3_600 if lease.payload == b"b" else 0)
        await fanning_out(a=40)(leader, lease)

    leader = FullLeader()
    leader.apply(SetLimit("k", KeyLimit(concurrency=1)))
    leader.enqueue(count=4, payload=b"a", options=options)
    leader.enqueue(count=50, options=options)
    await leader.work(handler)
    assert leader.machine.queue("q").counts["done"] >= 53


@in_virtual_time
async def test_fan_outs_to_an_unserved_queue_hold_back_no_other_task_of_their_key():
    async def handler(leader, lease):
        follow_ups = leader.follow_ups(40, b"", "unserved") if lease.payload == b"a" else []
        await leader.write(Ack([AckItem(lease.token, None, follow_ups)]))

    leader = FullLeader()
    leader.apply(SetLimit("k", KeyLimit(concurrency=2)))
    leader.enqueue(count=8, payload=b"a", options=KEYED)
    leader.enqueue(count=30, options=KEYED)
    await leader.work(handler)
    waiting = [task for task in leader.machine.leased_records() if task.lease]
    assert leader.unfinished() == len(waiting) > 2
    assert (await leader.why(waiting[0].id))[0].rule == "memory"


@in_virtual_time
async def test_chains_whose_last_links_fan_out_finish_under_a_concurrency_limit():
    async def handler(leader, lease):
        extras = leader.machine.record_of(lease.task_id).extras
        follow_ups = leader.follow_ups(40, b"") if extras and extras.parents else []
        await leader.write(Ack([AckItem(lease.token, None, follow_ups)]))

    leader = FullLeader()
    leader.apply(SetQueue("q", QueueChanges(concurrency=2)))
    enqueue_joins(leader, 20, 1)
    await leader.work(handler)
    assert not leader.unfinished()


@pytest.mark.parametrize("concurrency", [None, 1])
@pytest.mark.parametrize(("delay_ms", "options"), [(10, KEYED), (0, TaskOptions(order_key="o"))])
@in_virtual_time
async def test_follow_ups_that_become_ready_later_run_then(
    monkeypatch, delay_ms, options, concurrency
):
    async def handler(leader, lease):
        tasks = [NewTask(next(leader.ids), b"", 5, delay_ms, options=options) for _ in range(40)]
        follow_ups = [EnqueuePart("q", tasks)] if lease.payload else []
        await leader.write(Ack([AckItem(lease.token, None, follow_ups)]))

    async def advance_time():
        while True:
            await asyncio.sleep(1)
            leader.replica.wall_ms += 10

    monkeypatch.setattr(limits, "TASKS_LOOKED_AT_MAX", 100)
    leader, clock = FullLeader(), asyncio.create_task(advance_time())
    leader.apply(SetQueue("q", QueueChanges(concurrency=concurrency)))
    leader.enqueue(count=25)
    await leader.work(handler)
    clock.cancel()
    assert not leader.unfinished()


@pytest.mark.parametrize("concurrency", [1, 3])
@in_virtual_time
async def test_fan_outs_leave_a_slot_of_their_queue_to_their_follow_ups(concurrency):
    leader = FullLeader()
    leader.apply(SetQueue("q", QueueChanges(concurrency=concurrency)))
    leader.enqueue(count=12, payload=b"a", options=KEYED)
    await leader.work(fanning_out(a=40))
    assert not leader.unfinished()


@pytest.mark.parametrize("options", [None, KEYED, TaskOptions(fair_key="tenant")])
@in_virtual_time
async def test_a_lease_takes_a_whole_window_and_no_more(options):
    leader = FullLeader()
    leader.enqueue(count=30, options=options)
    assert len(await leader.take()) == WINDOW
    assert not await leader.take()


@in_virtual_time
async def test_the_order_of_a_queue_holds_while_fan_outs_fit():
    leader, order = FullLeader(), []

    async def handler(leader, lease):
        order.append(leader.machine.record_of(lease.task_id).sequence)
        await fanning_out(a=2)(leader, lease)

    leader.enqueue(count=30, payload=b"a")
    await leader.work(handler)
    assert order == list(range(1, 91))


@pytest.mark.parametrize(
    "handler",
    [
        pytest.param(dying, id="dead tasks"),
        pytest.param(returning(5 * KIB), id="results without a history"),
        pytest.param(fanning_out(**dict.fromkeys("abcdefghijklmnop", 4)), id="endless fan-outs"),
    ],
)
@pytest.mark.parametrize("options", [None, KEYED])
@in_virtual_time
async def test_work_that_frees_nothing_stops_at_the_end_of_the_room(handler, options):
    leader = FullLeader(has_history=False)
    leader.enqueue(count=2_000, payload=b"a", options=options)
    before_bytes = leader.machine.held_bytes
    await leader.work(handler)
    assert leader.machine.queue("q").counts["ready"] > 1_000
    assert ROOM_BYTES / 3 < leader.peak_bytes - before_bytes < 1.5 * ROOM_BYTES


@pytest.mark.parametrize("handler", [returning(300), two_steps])
@in_virtual_time
async def test_dead_tasks_stop_another_queue_only_when_the_room_is_used_up(handler):
    leader = FullLeader()
    leader.enqueue("mail", 20)
    leader.enqueue(count=100)
    await leader.work(dying)
    assert leader.reserve.room.left(leader.machine, Purpose.GROW) < 0
    await leader.work(handler, "mail")
    assert not leader.unfinished("mail")
    assert "starts fewer" in leader.finding().text


@pytest.mark.parametrize("action", [SweepAction.CANCEL, SweepAction.REDRIVE])
@in_virtual_time
async def test_the_advice_names_the_dead_tasks_and_following_it_ends_the_stall(action):
    leader = FullLeader()
    leader.enqueue("mail", 20)
    leader.enqueue(count=1_000)
    await leader.work(dying)
    assert not await leader.take("mail", wait=2)
    dead = leader.machine.queue("q").counts["dead"]
    (reason,), finding = await leader.why(task_id_of(leader, "mail")), leader.finding()
    assert reason.rule == "memory" and "no further" in finding.text
    for text in (reason.text, f"{finding.text} {finding.advice}"):
        assert f"{dead} dead tasks" in text
        assert "raftq task retry" in text and "raftq task cancel --state dead" in text
    await leader.write(Sweep(action, TaskFilter("q", ["dead"])))
    await leader.work(returning(300))
    await leader.work(returning(300), "mail")
    assert not leader.unfinished("mail")


def task_id_of(leader, queue):
    return next(leader.machine.next_tasks(queue, 1)).id


@in_virtual_time
async def test_why_blames_memory_only_for_a_task_that_is_held_back():
    leader = FullLeader()
    leader.enqueue(count=WINDOW + 1)
    assert [x.rule for x in await leader.why(task_id_of(leader, "q"))] == ["nothing"]
    await leader.take()
    assert [x.rule for x in await leader.why(task_id_of(leader, "q"))] == ["memory"]
    leader.used_percent = 50
    assert [x.rule for x in await leader.why(task_id_of(leader, "q"))] == ["nothing"]


async def leased_on_a_healthy_node(leader, tasks):
    leader.used_percent = 50
    leader.enqueue(count=tasks)
    leases = []
    while len(leases) < tasks:
        leases += await leader.take()
    leader.used_percent = 97
    return leases


@in_virtual_time
async def test_all_running_tasks_may_record_small_steps_while_there_is_room():
    leader = FullLeader()
    for lease in await leased_on_a_healthy_node(leader, 100):
        leader.apply(leader.admit(RecordStep(lease.token, "s", bytes(100))))


@in_virtual_time
async def test_large_steps_go_to_a_few_tasks_until_they_finish():
    leader = FullLeader()
    leases = await leased_on_a_healthy_node(leader, limits.FINISHING_LEASES_MAX + 1)
    *first, last = [RecordStep(lease.token, "s", bytes(16 * KIB)) for lease in leases]
    for step in first:
        leader.apply(leader.admit(step))
    with pytest.raises(RateLimited) as rejection:
        leader.admit(last)
    assert rejection.value.has_reason(ErrorReason.MEMORY_SHORT)
    leader.apply(Ack([AckItem(leases[0].token)]))
    leader.admit(last)


@in_virtual_time
async def test_sleepers_finish_although_their_waking_has_used_up_the_room():
    leader = FullLeader()
    leases = await leased_on_a_healthy_node(leader, 2_000)
    leader.apply(Suspend([SuspendItem(lease.token, "sleep" * 20, 1_000) for lease in leases]))
    assert leader.reserve.room.left(leader.machine, Purpose.GROW) > 0
    leader.replica.wall_ms += 1_000
    leader.apply(Cancel([task_id(0)]))
    assert leader.reserve.room.left(leader.machine, Purpose.FINISH) < 0
    assert await leader.work(two_steps) == WINDOW
    assert not leader.unfinished()


@in_virtual_time
async def test_tasks_that_fall_asleep_leave_room_for_their_signals_and_for_other_queues():
    async def waiting(leader, lease):
        await leader.write(RecordStep(lease.token, "draft", bytes(2 * KIB)))
        await leader.write(Suspend([SuspendItem(lease.token, "wait", signals=["go"])]))
        asleep.append(lease.task_id)

    leader, asleep = FullLeader(), []
    leader.enqueue("mail", 20)
    for number in range(10):
        leader.enqueue(f"q{number}", WINDOW)
    for number in range(10):
        await leader.work(waiting, f"q{number}")
    assert WINDOW < len(asleep) < 10 * WINDOW
    await leader.work(returning(300), "mail")
    assert not leader.unfinished("mail")
    for sleeper in asleep:
        leader.apply(leader.admit(Signal(sleeper, "go", b"")))


@in_virtual_time
async def test_a_burst_of_fan_outs_cannot_pass_before_the_first_is_applied():
    leader = FullLeader()
    leases = await leased_on_a_healthy_node(leader, 2)
    first, second = (Ack([AckItem(x.token, None, leader.follow_ups(100, b""))]) for x in leases)
    leader.admit(first)
    with pytest.raises(RateLimited):
        leader.admit(second)


@in_virtual_time
async def test_without_any_room_only_what_frees_memory_is_accepted():
    leader = FullLeader()
    (lease,) = await leased_on_a_healthy_node(leader, 1)
    leader.apply(leader.admit(RecordStep(lease.token, "draft", bytes(20 * KIB))))
    assert leader.reserve.recall_error(leader.machine) is None
    untouched = [NewTask(next(leader.ids), b"") for _ in range(10_000)]
    leader.apply(Enqueue("q", untouched))
    assert isinstance(leader.reserve.recall_error(leader.machine), RateLimited)
    for command in (
        Ack([AckItem(lease.token, bytes(30 * KIB))]),
        Edit(lease.task_id, 1),
        Cancel([untouched[0].id, untouched[1].id]),
    ):
        with pytest.raises(RateLimited):
            leader.admit(command)
    leader.admit(Ack([AckItem(lease.token, bytes(10 * KIB))]))
    leader.admit(Cancel([lease.task_id, untouched[0].id]))


@in_virtual_time
async def test_the_room_of_a_new_leader_shrinks_near_the_end_of_the_headroom():
    rooms = []
    for used_percent in (105, 115, 200):
        leader = FullLeader()
        leader.used_percent = used_percent
        rooms.append(leader.reserve.room.left(leader.machine, Purpose.START))
    assert ROOM_BYTES == rooms[0] > rooms[1] > rooms[2] > 0


@in_virtual_time
async def test_control_messages_stop_before_they_could_keep_a_task_from_starting():
    leader, accepted = FullLeader(), 0
    leader.apply(Enqueue("q", [NewTask(task_id(1), b"")]))
    while leader.reserve.has_room_for_control(leader.machine):
        leader.apply(Enqueue("mailbox", [NewTask(next(leader.ids), b"ping")]))
        accepted += 1
    assert accepted > 100
    assert await leader.take(wait=1)
