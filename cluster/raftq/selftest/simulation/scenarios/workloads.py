"""Scenarios with unusual load while leaders die: every option, large calls, subscribers."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

from raftq.protocol.errors import EventsLost, RaftqError
from raftq.selftest.checks.events import Followed
from raftq.selftest.history import History
from raftq.selftest.simulation.harness.client_machine import ClientMachine
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.task_option_clients import OPTION_QUEUES
from raftq.selftest.simulation.scenarios.cluster_faults import (
    break_some,
    bring_back,
    crash,
    freeze,
    pause,
    some_up,
)
from raftq.selftest.workload import ClientContext

Program: TypeAlias = Callable[[ClientContext], Awaitable[None]]

_PRODUCERS = 2

_WORKERS = 3

_SUBSCRIBERS = 3

_QUEUE: Final = OPTION_QUEUES[0]

_TASKS: Final = 300

_CHILDREN: Final = 10

_CALL_SECONDS: Final = 3.0


async def task_model(cluster: SimCluster) -> None:
    """Leaders die, freeze and lose connections in the middle of joins, limits and orders."""
    _start_clients(cluster)
    await hurt_nodes(cluster)


async def hurt_nodes(cluster: SimCluster) -> None:
    """Kill and freeze nodes, and break connections, for the length of the run."""
    end = cluster.world.now + cluster.plan.seconds
    await asyncio.sleep(1.5)
    returning: list[asyncio.Task[None]] = []
    while cluster.world.now < end:
        event = cluster.random.choice(("kill", "power", "break", "freeze"))
        node = some_up(cluster)
        if event in ("kill", "power") and node is not None:
            await crash(cluster, node, power=event == "power")
            returning.append(asyncio.create_task(bring_back(cluster, node, 0.3)))
        elif event == "break":
            break_some(cluster)
        else:
            await freeze(cluster, cluster.random.uniform(0.1, 1.0))
        await pause(cluster, 0.5)
    await asyncio.gather(*returning)


def _start_clients(cluster: SimCluster) -> None:
    model = cluster.model
    programs = {f"maker{number}": model.producer() for number in range(1, _PRODUCERS + 1)}
    programs |= {f"doer{number}": model.worker() for number in range(1, _WORKERS + 1)}
    start_unrecorded(cluster, programs)


def start_unrecorded(cluster: SimCluster, programs: Mapping[str, Program]) -> None:
    """Start programs by their clients' names; their calls are in no history that is checked."""
    names = tuple(node.name for node in cluster.nodes)
    unrecorded = History()
    for name, program in programs.items():
        client = ClientMachine(cluster.world, cluster.network, unrecorded, name, names, program)
        client.on_bug = cluster.nodes[0].on_bug
        cluster.clients.append(client)
        client.start(cluster.plan.load.call_timeout)


async def events(cluster: SimCluster) -> None:
    """Tasks with every option move, and subscribers follow from node to node."""
    numbers = range(1, _SUBSCRIBERS + 1)
    program = _follow(cluster.followed)
    start_unrecorded(cluster, {f"subscriber{number}": program for number in numbers})
    await task_model(cluster)


def _follow(runs: list[Followed]) -> Program:
    """Return a program that follows the events of all queues, and notes what it is told."""

    async def run(context: ClientContext) -> None:
        while True:  # Also while the cluster is drained, to the last event.
            followed = Followed(context.name)
            runs.append(followed)
            events = context.client.events()
            while True:
                try:
                    async for event in events:
                        followed.told.append(event)
                except EventsLost:
                    break
                except RaftqError:
                    await context.pause(0.1)

    return run


async def heavy(cluster: SimCluster) -> None:
    """Everybody does what is much work; two leaders die of something else."""
    start_unrecorded(cluster, {"heavy1": _work, "heavy2": _work})
    await asyncio.sleep(1.0)
    end = cluster.world.now + cluster.plan.seconds
    while cluster.world.now < end:
        await pause(cluster, 1.0)
        node = some_up(cluster)
        if node is not None:
            await crash(cluster, node, power=False)
            await bring_back(cluster, node, 0.3)


async def _work(context: ClientContext) -> None:
    acts: tuple[Callable[[ClientContext], Awaitable[object]], ...] = (
        _enqueue_plain,
        _enqueue_with_keys,
        _join,
        _let_run_out,
        _list,
        _purge,
    )
    while not context.is_stopping():
        with suppress(RaftqError):
            await context.random.choice(acts)(context)
        await context.pause(0.2)
    for _ in range(10):  # What is left would never be done.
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


async def _let_run_out(context: ClientContext) -> None:
    await context.client.lease(_QUEUE, worker=context.name, count=_TASKS, lease=0.3)


async def _list(context: ClientContext) -> None:
    client = context.client
    await asyncio.gather(*(client.tasks_page(queue=_QUEUE) for _ in range(5)), client.queues())


async def _purge(context: ClientContext) -> None:
    await context.client.purge(_QUEUE, timeout=_CALL_SECONDS)


async def backlog(cluster: SimCluster) -> None:
    """Far more tasks wait than the caches hold; processes are killed while they are worked off."""
    end = cluster.world.now + cluster.plan.seconds
    while cluster.world.now < end:
        await asyncio.sleep(cluster.random.uniform(0.6, 1.4))
        node = some_up(cluster)
        if node is not None:
            node.kill()
            await asyncio.sleep(cluster.random.uniform(0.1, 0.5))
            if not node.is_up:
                node.start()
