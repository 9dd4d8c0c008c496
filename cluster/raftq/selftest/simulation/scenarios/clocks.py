"""Scenarios about time: wrong wall clocks, clocks that disagree, and long idle periods."""

import asyncio
from functools import partial
from itertools import permutations
from typing import Final

from raftq.selftest.simulation.environment.event_loop import WALL_AT_MS
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import SimNode
from raftq.selftest.simulation.scenarios.cluster_faults import (
    attempts,
    bring_back,
    fault_rounds,
    freeze,
    leaders,
    others,
    pause,
    require_leader,
)
from raftq.selftest.simulation.scenarios.operator import Operator
from raftq.server.schedules.firing import time_back_command

WALL_ERROR_MS: Final = 2_500.0
"""The tolerated error of the cluster's wall time. It is far less than the wrong clock's error,
which the median excludes. Wall time can still fall behind by the period without commits, if a
restarted node becomes leader and knows only its own clock and the wrong one."""

TWO_RESTARTS_MS: Final = 4_000.0
"""The tolerated error if that happens twice before a third clock is received."""

AHEAD_MS: Final = 600_000.0

_DAY_MS: Final = 86_400_000.0

_FAR_MS: Final = 100_000.0

_NEAR_MS: Final = 8_000.0


async def clock_steps(cluster: SimCluster) -> None:
    """One wall clock jumps while leaders change. Leases and delays must be unaffected."""
    wrong = cluster.random.choice(cluster.nodes)
    async for _ in fault_rounds(cluster):
        bound_ms = cluster.random.choice((_NEAR_MS, _FAR_MS))
        wrong.clock.wall_error_ms = cluster.random.uniform(-bound_ms, bound_ms)
        cluster.world.note(f"{wrong.name} wall clock is off by {wrong.clock.wall_error_ms:.0f} ms")
        leader = await require_leader(cluster)
        if cluster.random.random() < 0.4:
            cluster.world.reach(Goal.SCRIPTED_FAULT)
            leader.kill()
            await bring_back(cluster, leader, 0.2)
        elif cluster.random.random() < 0.3:
            await freeze(cluster, cluster.random.uniform(0.3, 1.5))
        await pause(cluster, 0.4)


async def wrong_time_server(cluster: SimCluster) -> None:
    """All wall clocks jump a day ahead during a leader change. Wall time must not follow."""
    await asyncio.sleep(1.5)
    for step_ms in (_DAY_MS, -_DAY_MS):
        for node in cluster.nodes:
            node.clock.wall_error_ms += step_ms
            await pause(cluster, 0.1)
        leader = await require_leader(cluster)
        leader.kill()
        await bring_back(cluster, leader, 0.2)
        await asyncio.sleep(1.5)


async def corrected_clocks(cluster: SimCluster) -> None:
    """All clocks start a day behind and are then corrected.

    Wall time follows them when the nodes restart, together or one by one. No delay may end early.
    """
    for node in cluster.nodes:
        node.kill()
        node.clock.wall_error_ms -= _DAY_MS
        node.start()
    await asyncio.sleep(1.5)
    for node in cluster.nodes:
        node.clock.wall_error_ms += _DAY_MS
    await asyncio.sleep(1.0)
    together = cluster.random.random() < 0.5
    for nodes in [cluster.nodes] if together else [[node] for node in cluster.nodes]:
        for node in nodes:
            node.restart()
        await asyncio.sleep(1.0)


async def time_reset(cluster: SimCluster) -> None:
    """All clocks start ahead and are corrected. A reset of the time survives a failover."""
    for shift_ms in (AHEAD_MS, -AHEAD_MS):  # Set the clocks ahead, and then correct them.
        for node in cluster.nodes:
            node.kill()
            node.clock.wall_error_ms += shift_ms
            node.start()
        await require_leader(cluster)
        await asyncio.sleep(1.0)
    await Operator(cluster).ask(
        "reset the time",
        lambda leader, until: leader.reset_time(partial(time_back_command, leader.machine), until),
    )
    for _ in range(2):  # Check this leader, and then its successor.
        leader = await require_leader(cluster)
        assert leader.replica is not None
        ahead_ms = leader.replica.machine.wall_now_ms - WALL_AT_MS - cluster.world.now_ms
        text = f"wall time is {ahead_ms:.0f} ms ahead after its reset"
        cluster.expect(ahead_ms < WALL_ERROR_MS, "time-ahead", text)
        leader.kill()
        await bring_back(cluster, leader, 0.2)
        await asyncio.sleep(1.0)


async def slow_links(cluster: SimCluster) -> None:
    """A new leader receives the only other clock over a slow link.

    The late readings must not hold wall time back, or delays would end early afterwards.
    """
    async for leader in leaders(cluster, rounds=4, warm_up=1.0):
        for first, second in permutations(others(cluster, leader), 2):
            cluster.network.slow[first.name, second.name] = cluster.random.uniform(0.06, 0.12)
        leader.kill()
        await asyncio.sleep(cluster.random.uniform(1.0, 1.5))
        cluster.network.slow.clear()
        leader.start()
        await asyncio.sleep(cluster.random.uniform(0.3, 0.6))


async def two_clocks(cluster: SimCluster) -> None:
    """Leaders change while one of three nodes is down and another's clock is behind.

    Wall time continues from its last value, and no delay ends early when the third node returns.
    """
    await asyncio.sleep(1.0)
    wrong, down, *right = cluster.random.sample(cluster.nodes, len(cluster.nodes))
    down.kill()
    wrong.clock.wall_error_ms = -cluster.random.uniform(_NEAR_MS, _FAR_MS)
    cluster.world.note(f"{wrong.name} wall clock is off by {wrong.clock.wall_error_ms:.0f} ms")
    for node in (right[0], wrong):
        await node.crash_for(0.1)
        await asyncio.sleep(cluster.random.uniform(2.0, 3.0))
    down.start()
    await asyncio.sleep(0.5)
    leader = await require_leader(cluster)
    await leader.crash_for(1.5)
    await asyncio.sleep(1.0)


async def isolated_clock(cluster: SimCluster) -> None:
    """One clock is far ahead, and each new leader is disconnected before it receives another.

    A leader must not trust its own clock alone.
    """
    await asyncio.sleep(1.0)
    wrong = cluster.random.choice(cluster.nodes)
    wrong.clock.wall_error_ms = _FAR_MS
    cluster.world.note(f"{wrong.name} wall clock is off by {wrong.clock.wall_error_ms:.0f} ms")
    for _ in attempts(cluster, 8):
        leader = await require_leader(cluster)
        leader.kill()
        new = await _newly_elected(others(cluster, leader))
        if new is not None:
            if new is wrong:
                cluster.world.reach(Goal.SCRIPTED_FAULT)
            await asyncio.sleep(cluster.random.uniform(0.0, 0.002))
            for node in others(cluster, new):
                cluster.network.break_connections(new.name, node.name)
        await asyncio.sleep(0.5)
        leader.start()
        await asyncio.sleep(0.7)


async def _newly_elected(nodes: list[SimNode]) -> SimNode | None:
    """Wait until a node has won an election but has committed nothing in its term."""
    for _ in range(5_000):
        for node in nodes:
            if node.replica and node.is_elected and node.replica.engine.read_index is None:
                return node
        await asyncio.sleep(0.0002)
    return None


async def silence(cluster: SimCluster) -> None:
    """All clients freeze for longer than one entry can advance lease time.

    The idle time must not count against leases that are granted afterwards.
    """
    await asyncio.sleep(3.0)
    for _ in range(3):
        for client in cluster.clients:
            client.pause()
        await asyncio.sleep(cluster.random.uniform(3.0, 6.0))
        for client in cluster.clients:
            client.resume()
        await asyncio.sleep(1.5)
    leader = await require_leader(cluster)
    others(cluster, leader)[0].kill()
