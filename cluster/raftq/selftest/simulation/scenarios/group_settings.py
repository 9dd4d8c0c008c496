"""Operators change the settings of a spread queue concurrently, and while groups join."""

import asyncio
from typing import Unpack

from raftq.client.methods.settings import QueueKeywords
from raftq.protocol.fields import TaskState
from raftq.protocol.groups import GroupState
from raftq.protocol.placement import HOME
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.group_checks import newest_state
from raftq.selftest.simulation.harness.group_clients import QUEUE, until_done
from raftq.selftest.simulation.harness.installation import Command, SimInstallation, adding
from raftq.selftest.simulation.scenarios.cluster_faults import some_up
from raftq.selftest.workload import ClientContext


def changing(**changes: Unpack[QueueKeywords]) -> Command:
    return lambda client: client.set_queue(QUEUE, **changes)


async def concurrent_settings(installation: SimInstallation) -> None:
    """The copies of concurrent changes reach a group out of order, and nodes die meanwhile."""
    random = installation.random
    for _ in range(3):
        node = some_up(random.choice(installation.groups))
        assert node is not None
        if random.random() < 0.5:
            installation.world.after(random.uniform(0.0, 0.2), node.kill)
        changes = [_change(installation, random.choice(installation.groups[1:])) for _ in range(3)]
        await asyncio.gather(pause_and_resume(installation), *changes)
        node.start_if_down()
        await asyncio.gather(*(_change(installation, each) for each in installation.groups))
        expect_equal_settings(installation)


async def keep_changing(installation: SimInstallation) -> None:
    for _ in range(8):
        await _change(installation)
        await asyncio.sleep(0.3)


async def _change(installation: SimInstallation, distant: SimCluster | None = None) -> None:
    """Change a setting from a new host, which may have a slow link to one group."""
    random = installation.random
    await asyncio.sleep(random.uniform(0.0, 0.05))
    name = f"operator{len(installation.machines)}"
    if distant is not None:
        _slow_down(installation, name, distant, random.uniform(0.0, 0.1))
    await installation.operate(changing(result_ttl=random.randint(3_600, 86_400)), name)


def _slow_down(installation: SimInstallation, host: str, group: SimCluster, seconds: float) -> None:
    installation.network.slow.update({(host, node.name): seconds for node in group.nodes})
    installation.world.reach(Goal.FAULT)


async def pause_and_resume(installation: SimInstallation) -> None:
    """Between a successful pause and the call that resumes, no group grants a lease."""
    installation.has_paused = True
    await installation.operate(changing(paused=True))
    paused_at = [max(each.observer.moves, default=0) for each in installation.groups]
    await asyncio.sleep(0.5)
    _expect_no_leases(installation, paused_at)
    await installation.operate(changing(paused=False))


def _expect_no_leases(installation: SimInstallation, after_indexes: list[int]) -> None:
    for number, (group, after) in enumerate(zip(installation.groups, after_indexes, strict=True)):
        moves = group.observer.moves_in_order()
        late = [
            each.index for each in moves if each.index > after and each.state is TaskState.LEASED
        ]
        text = f"group {number} granted leases in the entries {late} after a successful pause"
        installation.expect(not late, "leased-while-paused", text)


def expect_equal_settings(installation: SimInstallation) -> None:
    """Once all changes have succeeded, the groups that are not retired have equal settings."""
    states = [newest_state(each) for each in installation.groups]
    found = [each.queue_settings(QUEUE) for each in states if each and not each.groups.is_retired]
    is_equal = all(each == found[0] for each in found)
    installation.expect(is_equal, "settings-differ", f"the groups have the settings {found}")


async def purge_and_delete(installation: SimInstallation) -> None:
    """A spread queue that was purged and deleted is gone from every group."""
    queue = "deleted"
    installation.other_queues.add(queue)

    async def run(context: ClientContext) -> None:
        client = context.client
        await until_done(lambda: client.spread_queue(queue))
        for _ in range(12):
            await until_done(lambda: client.enqueue_spread(queue, [b""]))
        await asyncio.sleep(context.random.uniform(0.0, 1.0))
        await until_done(lambda: client.purge(queue))
        await until_done(lambda: client.delete_queue(queue))

    operator = installation.start_unrecorded("purger", run)
    while not operator.is_finished:
        await asyncio.sleep(0.01)
    for number, state in enumerate(map(newest_state, installation.groups)):
        text = f"group {number} still has the deleted queue"
        installation.expect(not (state and state.has_queue(queue)), "settings-differ", text)


async def joining(installation: SimInstallation) -> None:
    """One group joins a paused queue after many interruptions, and another during a change."""
    installation.has_paused = True
    await installation.operate(changing(paused=True))
    paused_at = [max(installation.groups[HOME].observer.moves), 0]
    await _add_with_interruptions(installation, installation.new_group())
    await asyncio.sleep(1.0)
    _expect_no_leases(installation, paused_at)
    expect_equal_settings(installation)
    await installation.operate(changing(paused=False))

    group = installation.new_group()
    _slow_down(installation, "distant", group, 0.05)
    added = asyncio.create_task(installation.operate(adding(group), "distant"))
    while (state := newest_state(group)) is None or not state.groups.number:
        await asyncio.sleep(0.005)
    await asyncio.sleep(installation.random.uniform(0.0, 0.1))
    await asyncio.gather(added, _change(installation))
    expect_equal_settings(installation)

    home = newest_state(installation.groups[HOME])
    listed = [] if home is None else [(x.number, x.state) for x in home.group_table().groups]
    is_complete = listed == [(1, GroupState.OPEN), (2, GroupState.OPEN)]
    installation.expect(is_complete, "half-added", f"the home group lists {listed}")
    await asyncio.sleep(1.0)


async def _add_with_interruptions(installation: SimInstallation, group: SimCluster) -> None:
    """Kill the command a little later each time, until it finishes."""
    random = installation.random
    await asyncio.sleep(1.5)  # Its first election would take up many attempts.
    operator, seconds = installation.operator("interrupted", adding(group)), 0.0
    while not operator.is_finished:
        operator.kill()
        if random.random() < 0.3:
            await _change(installation)
        operator.start()
        seconds += random.uniform(0.0, 0.006)
        await asyncio.sleep(seconds)
