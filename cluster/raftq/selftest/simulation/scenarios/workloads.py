"""Scenarios with unusual load while leaders die: task options, large requests, subscribers."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.protocol.errors import (
    EventsLost,
    ForgottenTask,
    OutcomeUnknown,
    RaftqError,
    UnavailableError,
)
from raftq.protocol.replies import Leased, LeasedTask
from raftq.protocol.versions import Since
from raftq.selftest.checks.events import ReceivedEvents
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.task_option_clients import OPTION_QUEUES
from raftq.selftest.simulation.scenarios.cluster_faults import (
    break_some,
    bring_back,
    crash,
    fault_rounds,
    freeze,
    pause,
    require_leader,
    some_up,
)
from raftq.selftest.workload import ClientContext, Program

_PRODUCERS = 2

_WORKERS = 3

_SUBSCRIBERS = 3

_QUEUE: Final = OPTION_QUEUES[0]

_TASKS: Final = 300

_CHILDREN: Final = 10

_CALL_SECONDS: Final = 3.0


async def task_model(cluster: SimCluster) -> None:
    """Nodes fail while clients use joins, limit keys and order keys."""
    for number in range(1, _PRODUCERS + 1):
        cluster.start_client(f"maker{number}", cluster.model.producer)
    for number in range(1, _WORKERS + 1):
        cluster.start_client(f"doer{number}", cluster.model.worker)
    await inject_node_faults(cluster)


async def inject_node_faults(cluster: SimCluster) -> None:
    """Kill and freeze nodes and break connections for the duration of the run."""
    async for in_background in fault_rounds(cluster, warm_up=asyncio.sleep(1.5)):
        event = cluster.random.choice(("kill", "power", "break", "freeze"))
        node = some_up(cluster)
        if event in ("kill", "power") and node is not None:
            await crash(cluster, node, power=event == "power")
            in_background(bring_back(cluster, node, 0.3))
        elif event == "break":
            break_some(cluster)
        else:
            await freeze(cluster, cluster.random.uniform(0.1, 1.0))
        await pause(cluster, 0.5)


def looping(
    cluster: SimCluster, program: Program, *ignored: type[Exception], since: int, mean_pause: float
) -> Program:
    """Return a program that repeats another, once all nodes support the entry version `since`."""

    async def run(context: ClientContext) -> None:
        while not context.is_stopping():
            await context.pause(mean_pause)
            if cluster.entry_version >= since:
                with suppress(UnavailableError, OutcomeUnknown, *ignored):
                    await program(context)

    return run


def repeated(cluster: SimCluster, program: Program) -> Program:
    """Return a program that runs another again and again, once all nodes support durable work."""
    evictions = () if cluster.plan.settings.has_history else (ForgottenTask,)
    return looping(cluster, program, *evictions, since=Since.DURABLE_STEPS, mean_pause=0.02)


async def run_with_faults(cluster: SimCluster, name: str, programs: Sequence[Program]) -> None:
    """Repeat programs on numbered hosts during random faults."""
    for number, program in enumerate(programs):
        cluster.start_client(f"{name}{number}", repeated(cluster, program))
    await inject_node_faults(cluster)


async def run_with_restarts(cluster: SimCluster, programs: Sequence[Program]) -> None:
    """Repeat programs during random faults, and then while each node restarts from its snapshot."""
    await run_with_faults(cluster, "user", programs)
    for node in cluster.random.sample(cluster.nodes, len(cluster.nodes)):
        await require_leader(cluster)
        await asyncio.sleep(0.4)
        await crash(cluster, node, power=cluster.random.random() < 0.5)
        await bring_back(cluster, node, 0.3)


async def lease_one(context: ClientContext, queue: str) -> LeasedTask:
    """Lease the ready task of a queue that has no other worker, for longer than the run lasts."""
    while True:
        leases = await context.client.lease(queue, worker=queue, lease=600, takes_failures=True)
        if leases:
            return leases[0]
        # The leader requeues the leases of a broken connection, so the call's retry returns none.
        assert context.client.last_reply == Leased([], is_repeat=True), f"{queue} has no ready task"


def own_queue(cluster: SimCluster) -> str:
    """Return the name of a new queue, which the checks of the recorded history ignore."""
    name = f"own-{len(cluster.other_queues)}"
    cluster.other_queues.add(name)
    return name


async def events(cluster: SimCluster) -> None:
    """Subscribers follow the events of `task_model` while their nodes fail."""
    for number in range(1, _SUBSCRIBERS + 1):
        cluster.start_client(f"subscriber{number}", partial(_follow, cluster.received_events))
    await task_model(cluster)


async def _follow(runs: list[ReceivedEvents], context: ClientContext) -> None:
    """Record the events of all queues."""
    while True:  # Keep running during the drain, to receive the last event.
        followed = ReceivedEvents(context.name)
        runs.append(followed)
        events = context.client.events()
        while True:
            try:
                async for event in events:
                    followed.received.append(event)
            except EventsLost:
                break
            except RaftqError:
                await context.pause(0.1)


async def heavy(cluster: SimCluster) -> None:
    """Clients send expensive requests while nodes crash."""
    cluster.start_client("heavy1", _work)
    cluster.start_client("heavy2", _work)
    await asyncio.sleep(1.0)
    end = cluster.world.now + cluster.plan.seconds
    while cluster.world.now < end:
        await pause(cluster, 1.0)
        node = some_up(cluster)
        if node is not None:
            await crash(cluster, node, power=False)
            await bring_back(cluster, node, 0.3)


async def _work(context: ClientContext) -> None:
    acts = (_enqueue_plain, _enqueue_with_keys, _join, _abandon_leases, _list, _purge)
    while not context.is_stopping():
        with suppress(RaftqError):
            await context.random.choice(acts)(context)
        await context.pause(0.2)
    for _ in range(10):  # No worker would process the remaining tasks.
        with suppress(RaftqError):
            await _purge(context)
            return


async def _enqueue_plain(context: ClientContext) -> None:
    await context.client.enqueue_many(_QUEUE, [b""] * _TASKS, timeout=_CALL_SECONDS)


async def _enqueue_with_keys(context: ClientContext) -> None:
    client, number = context.client, context.random.randrange(10)
    keys = (f"{number}-{each}" for each in range(_TASKS))
    tasks = [client.new_task(b"", unique_key=key, on_conflict="existing") for key in keys]
    await client.enqueue_many(_QUEUE, tasks, timeout=_CALL_SECONDS)


async def _join(context: ClientContext) -> None:
    client = context.client
    parents = await client.enqueue_many(_QUEUE, [b""] * _TASKS, timeout=_CALL_SECONDS)
    ids = [parent.id for parent in parents]
    tasks = [client.new_task(b"", depends_on=ids) for _ in range(_CHILDREN)]
    await client.enqueue_many(_QUEUE, tasks, timeout=_CALL_SECONDS)
    await client.cancel_many(ids, timeout=_CALL_SECONDS)


async def _abandon_leases(context: ClientContext) -> None:
    await context.client.lease(_QUEUE, worker=context.name, count=_TASKS, lease=0.3)


async def _list(context: ClientContext) -> None:
    client = context.client
    await asyncio.gather(*(client.tasks_page(queue=_QUEUE) for _ in range(5)), client.queues())


async def _purge(context: ClientContext) -> None:
    await context.client.purge(_QUEUE, timeout=_CALL_SECONDS)


async def backlog(cluster: SimCluster) -> None:
    """Nodes are killed while far more tasks are waiting than the caches hold."""
    end = cluster.world.now + cluster.plan.seconds
    while cluster.world.now < end:
        await asyncio.sleep(cluster.random.uniform(0.6, 1.4))
        node = some_up(cluster)
        if node is not None:
            await node.crash_for(cluster.random.uniform(0.1, 0.5))
