"""Scenarios with several Raft groups. Member N of every group runs on host N."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.protocol.placement import HOME, spread_group
from raftq.selftest.simulation.harness.cluster import Result, SimCluster
from raftq.selftest.simulation.harness.group_checks import newest_state, unfinished_tasks
from raftq.selftest.simulation.harness.group_clients import QUEUE
from raftq.selftest.simulation.harness.installation import (
    Act,
    Command,
    GroupPlan,
    SimInstallation,
    adding,
)
from raftq.selftest.simulation.harness.restores import back_up, restore
from raftq.selftest.simulation.scenarios import connections, group_settings
from raftq.selftest.simulation.scenarios.cluster_faults import kept, require_leader, separate
from raftq.selftest.simulation.scenarios.group_follow_ups import with_early_follow_ups
from raftq.selftest.simulation.scenarios.group_work import with_work

_NOTICE_SECONDS: Final = 4.5
"""A producer may wait for a failed group once, during its first try and then its whole timeout."""
_OUTAGE_SECONDS: Final = 9.0
_WAIT_SECONDS_MAX: Final = 3.0
"""How long a task of a healthy group may wait during another group's outage."""


@dataclass(frozen=True, slots=True)
class GroupScenario:
    summary: str
    act: Act
    plan: GroupPlan = field(default_factory=GroupPlan)
    nodes_min: int = 3

    def run(self, seed: str, nodes: int, *, first_only: bool = False) -> Result:
        return SimInstallation(seed, self.plan, nodes).run(self.act, first_only=first_only)


async def host_failures(rounds: int, installation: SimInstallation) -> None:
    """A host loses power with one member of every group, and sometimes a worker dies with it."""
    random = installation.random
    for _ in range(rounds):
        host = random.randrange(len(installation.groups[HOME].nodes))
        members = [group.nodes[host] for group in installation.groups]
        for node in members:
            node.lose_power(kept(random))
        if random.random() < 0.5:
            installation.wide_worker.restart()
        await asyncio.sleep(random.uniform(0.3, 1.5))
        for node in members:
            node.start()
        await asyncio.sleep(random.uniform(0.2, 1.0))


async def lost_answers(installation: SimInstallation) -> None:
    """A group receives a client's calls, but its responses are delayed or lost."""
    random, network = installation.random, installation.network

    async def disturb(client: str) -> None:
        for _ in range(3):
            nodes = [node.name for node in random.choice(installation.groups).nodes]
            for node in nodes:
                network.block(node, client)
            await asyncio.sleep(random.choice((0.2, 1.2, 2.6)))
            is_lost = random.random() < 0.6
            for node in nodes:
                if is_lost:
                    network.break_connections(node, client)
                network.unblock(node, client)
            await asyncio.sleep(random.uniform(0.1, 0.5))

    clients = (*installation.producers, installation.narrow_worker, installation.wide_worker)
    await asyncio.gather(*(disturb(each.name) for each in (*clients, *installation.unrecorded)))


async def outage(number: int, installation: SimInstallation) -> None:
    """A group loses its majority just after it has granted a task, so it is asked for more."""
    installation.wide_worker.is_stopping = installation.random.random() < 0.5
    await asyncio.sleep(1.0 + installation.random.random())
    await _outage_after_grant(number, installation)


async def any_outage(installation: SimInstallation) -> None:
    await asyncio.sleep(1.0 + installation.random.random())
    await sudden_outage(installation.random.randrange(len(installation.groups)), installation)


async def busy_outage(installation: SimInstallation) -> None:
    """Any group loses its majority after the groups have been divided among busy clients."""
    installation.machine("second", partial(installation.programs.work, 16)).start()
    await asyncio.sleep(2.5)
    await any_outage(installation)


async def full_groups(installation: SimInstallation) -> None:
    """Some or all groups are full while responses are lost, and no task may be created twice."""
    random, numbers = installation.random, range(len(installation.groups))

    async def set_quotas(groups: Sequence[int], max_tasks: int | None) -> None:
        for number in groups:
            await installation.operate(partial(_set_quota, number, max_tasks))

    async def fill_in_turns() -> None:
        for _ in range(3):
            full = random.sample(numbers, random.randint(1, len(numbers)))
            await set_quotas(full, 0)
            await asyncio.sleep(random.uniform(0.5, 2.5))
            await set_quotas(full, None)

    await asyncio.gather(fill_in_turns(), lost_answers(installation))


async def _set_quota(number: int, max_tasks: int | None, client: AsyncClient) -> None:
    await client.group(number).set_quota(max_tasks=max_tasks)


async def suspect_in_outage(installation: SimInstallation) -> None:
    """A worker must isolate a crashed task while it cannot record an outcome in another group."""

    async def abandon_lease(client: AsyncClient) -> None:
        while not await client.group(2).lease(QUEUE, worker="crashing", lease=2.0, wait=1.0):
            pass

    installation.wide_worker.is_stopping = True
    await asyncio.sleep(1.5)
    await installation.operate(abandon_lease)
    await _outage_after_grant(1, installation)


async def _outage_after_grant(number: int, installation: SimInstallation) -> None:
    started = installation.programs.started
    known = len(started)
    while not any(spread_group(each.task_id) == number for each in started[known:]):
        await asyncio.sleep(0.001)
    await sudden_outage(number, installation)


async def sudden_outage(number: int, installation: SimInstallation) -> None:
    """A group loses its majority, and all clients must continue with the other groups."""
    random, group = installation.random, installation.groups[number]
    size = len(group.nodes)
    nodes = random.sample(group.nodes, random.randint((size + 1) // 2, size))
    kind = random.choice(("kill", "power", "freeze", "partition"))
    installation.world.note(f"group {number} loses its majority: {kind}")
    for node in nodes:
        if kind == "kill":
            node.kill()
        elif kind == "power":
            node.lose_power(kept(random))
        elif kind == "partition":
            separate(group, [node], [each for each in group.nodes if each is not node])
        elif node.process is not None:
            node.process.pause()
    began_at = installation.world.now
    await asyncio.sleep(_OUTAGE_SECONDS)
    _expect_progress(installation, number, began_at)


def _expect_progress(installation: SimInstallation, failed: int, began_at: float) -> None:
    programs, now = installation.programs, installation.world.now
    since = began_at + _NOTICE_SECONDS

    def expect(holds: bool, text: str) -> None:
        installation.expect(holds, "group-stalls-others", f"while group {failed} was down, {text}")

    for producer in installation.producers:
        own = {x.at for x in programs.acknowledged if x.producer.startswith(f"{producer.name}.")}
        calls, usual = sum(at > began_at for at in own), (now - since) / installation.plan.pause
        expect(calls > 0.7 * usual, f"{producer.name} enqueued {calls} times, not {usual:.0f}")
    wide = installation.wide_worker  # While it runs, its long polls may take every task.
    worker = installation.narrow_worker if wide.is_stopping else wide
    runs = [x for x in programs.started if x.worker.startswith(f"{worker.name}.")]
    expect(any(each.at > since for each in runs), f"{worker.name} started no task")
    started_at = {each.task_id: each.at for each in reversed(programs.started)}
    for at, _, task in programs.acknowledged:
        if at > began_at and spread_group(task.id) != failed:
            waited = started_at.get(task.id, now) - at
            expect(waited < _WAIT_SECONDS_MAX, f"{task.id.hex()} waited for {waited:.1f} s")


async def retiring(installation: SimInstallation) -> None:
    """A group is drained and retired while a producer cannot learn of it from the home group."""
    random, network = installation.random, installation.network
    number = random.randrange(1, len(installation.groups))
    group = installation.groups[number]
    stale = installation.producers[0].name
    for node in installation.groups[HOME].nodes:
        network.block(node.name, stale)
    await asyncio.sleep(_NOTICE_SECONDS)  # By now it is likely to avoid the home group.
    await installation.operate(lambda client: client.drain_group(number))
    if random.random() < 0.5:
        random.choice(group.nodes).kill()
    await installation.operate(lambda client: client.retire_group(number))
    for _ in range(15):
        state = newest_state(group)
        left = 0 if state is None else unfinished_tasks(state)
        installation.expect(not left, "left-in-retired", f"group {number} has {left} tasks")
        await asyncio.sleep(0.1)


async def restoring(installation: SimInstallation) -> None:
    """A group is lost, and restored from a backup that lacks tasks, settings and a new group."""
    random = installation.random
    number = random.randrange(len(installation.groups))
    lost = installation.groups[number]
    leader = await require_leader(lost)
    backup = back_up(leader)
    await installation.operate(adding(installation.new_group()))
    for seconds in (100, 200):
        await installation.operate(group_settings.changing(result_ttl=seconds + 3_600))
    await asyncio.sleep(random.uniform(0.5, 1.5))
    # A home group that does not list a group accepts its ids, so nobody may repeat an enqueue.
    installation.stray.kill()
    for node in lost.nodes:
        node.lose_power(kept(random))
    await asyncio.sleep(random.uniform(0.2, 3.0))
    has_new_hosts = number != HOME and random.random() < 0.5
    installation.world.note(f"group {number} is restored from index {backup.log_index}")
    restored = installation.new_cluster(f"r{number}" if has_new_hosts else f"g{number}")
    restore(backup, restored)
    installation.groups[number] = restored
    installation.backups[number] = lost, backup.log_index
    restored.start_nodes()
    await asyncio.sleep(random.uniform(0.0, 2.0))
    changed: Sequence[SimCluster] = installation.groups[1:] if number == HOME else [restored]
    for group in changed:
        await installation.operate(adding(group, force=True))
    installation.stray.start()
    group_settings.expect_equal_settings(installation)
    await group_settings.pause_and_resume(installation)
    await asyncio.sleep(1.0)


async def deletion(installation: SimInstallation) -> None:
    await asyncio.gather(
        group_settings.purge_and_delete(installation), host_failures(2, installation)
    )


async def mixed(installation: SimInstallation) -> None:
    """One group joins and another retires, while hosts fail and responses are lost."""

    async def soon(*commands: Command) -> None:
        await asyncio.sleep(installation.random.uniform(0.0, 3.0))
        for command in commands:
            await installation.operate(command)

    await asyncio.gather(
        soon(adding(installation.new_group())),
        soon(lambda client: client.drain_group(1), lambda client: client.retire_group(1)),
        host_failures(3, installation),
        lost_answers(installation),
        group_settings.keep_changing(installation),
        group_settings.keep_changing(installation),
    )
    group_settings.expect_equal_settings(installation)


async def many_groups(installation: SimInstallation) -> None:
    """Every group receives tasks, a host fails, and the queue is paused everywhere."""
    await host_failures(1, installation)
    await group_settings.pause_and_resume(installation)
    unused = set(range(len(installation.groups)))
    for _ in range(100):
        unused -= {spread_group(each.task.id) for each in installation.programs.acknowledged}
        if not unused:
            return
        await asyncio.sleep(0.1)
    installation.expect(False, "unused-group", f"{QUEUE} has no task in groups {sorted(unused)}")


_OUTAGE: Final = GroupPlan(wall_error_ms=200.0)
"""A leader carries wall time through an outage on its monotonic clock, which may run 2% fast."""
_LIGHT: Final = GroupPlan(producers=1, pause=0.3)
"""Few plain tasks, for scenarios that bring their own work."""

SCENARIOS: Final[dict[str, GroupScenario]] = {
    "group-hosts": GroupScenario(
        "hosts fail with a member of every group", partial(host_failures, 3)
    ),
    "group-answers": GroupScenario("the responses of single groups are lost", lost_answers),
    "group-dead-links": GroupScenario(
        "the connections of all groups die silently",
        connections.dead_in_groups,
        replace(_LIGHT, groups=2, wall_error_ms=connections.WALL_ERROR_MS),
    ),
    "group-outage": GroupScenario("an extra group loses its majority", partial(outage, 1), _OUTAGE),
    "home-outage": GroupScenario(
        "the home group loses its majority", partial(outage, HOME), _OUTAGE
    ),
    "early-outage": GroupScenario(
        "the home group loses its majority as soon as clients know the other groups",
        partial(sudden_outage, HOME),
        _OUTAGE,
    ),
    "group-busy": GroupScenario(
        "any group loses its majority while busy clients keep to their own groups",
        busy_outage,
        replace(_OUTAGE, batch=6),
    ),
    "group-full": GroupScenario("groups are full while responses are lost", full_groups),
    "group-suspect": GroupScenario(
        "a worker isolates a crashed task while another group is down", suspect_in_outage, _OUTAGE
    ),
    "group-settings": GroupScenario(
        "a spread queue is paused and changed concurrently", group_settings.concurrent_settings
    ),
    "group-joins": GroupScenario(
        "adding a group is interrupted and repeated, while settings change",
        group_settings.joining,
        GroupPlan(groups=1),
    ),
    "group-new-queue": GroupScenario(
        "follow-ups precede the settings of a new spread queue while hosts fail",
        partial(with_early_follow_ups, partial(host_failures, 2)),
        replace(_LIGHT, groups=2),
    ),
    "group-deletion": GroupScenario(
        "a spread queue is purged and deleted while hosts fail", deletion, _LIGHT
    ),
    "group-retires": GroupScenario("a group is drained and retired under load", retiring),
    "group-restored": GroupScenario(
        "one group is restored from a backup", restoring, GroupPlan(groups=2)
    ),
    "group-mixed": GroupScenario(
        "groups join and retire while hosts fail", mixed, GroupPlan(producers=3, pause=0.05)
    ),
    "group-work-hosts": GroupScenario(
        "workflows, steps and batches run while hosts fail",
        partial(with_work, partial(host_failures, 3)),
        _LIGHT,
    ),
    "group-work-outage": GroupScenario(
        "workflows, steps and batches run while any one group is down",
        partial(with_work, any_outage),
        replace(_LIGHT, groups=2, wall_error_ms=_OUTAGE.wall_error_ms),
    ),
    "group-work-mixed": GroupScenario(
        "workflows, steps and batches run while groups join and retire, and responses are lost",
        partial(with_work, mixed),
        replace(_LIGHT, groups=2),
    ),
    "many-groups": GroupScenario(
        "33 groups share a queue while a host fails",
        many_groups,
        GroupPlan(groups=33, producers=6),
    ),
}
