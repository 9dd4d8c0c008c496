"""Topics, the key-value store and queue expiry, while nodes die.

Each client uses its own names, so it knows the correct responses. It picks new names after an
error.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from raftq.protocol.errors import Conflict, UnavailableError
from raftq.protocol.options import WorkerDescription
from raftq.protocol.versions import Since
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.workloads import inject_node_faults, looping, own_queue
from raftq.selftest.workload import ClientContext

_UNUSED_SECONDS: Final = 1.0
_ANNOUNCE_SECONDS: Final = 3.0
_LISTED_SECONDS: Final = 8.0
"""Less than the time for which a leader lists a worker, to allow for clock drift."""


async def topics(cluster: SimCluster) -> None:
    """Each binding gets each task once, each increment counts once, and no used queue expires."""
    programs = (_publish, _publish, _count, _count, _expire, _serve_without_polling)
    for number, program in enumerate(programs):
        loop = looping(cluster, partial(program, cluster), since=Since.TOPICS, mean_pause=0.05)
        cluster.start_client(f"topical{number}", loop)
    await inject_node_faults(cluster)


async def _publish(cluster: SimCluster, context: ClientContext) -> None:
    client, queue = context.client, own_queue(cluster)
    for name, pattern in (("all", "#"), ("all", "*.b"), ("few", "a.*"), ("gone", "#")):
        await client.bind(queue, f"{queue}.{pattern}", name=name)
    await client.unbind(queue, f"{queue}.#", name="gone")
    wanted: dict[bytes, bytes] = {}
    while len(wanted) < 40 and not context.is_stopping():
        topic, names = context.random.choice((("a.b", ["all", "few"]), ("a", ["all"])))
        payload = context.random.randbytes(40)
        copies = await client.publish(f"{queue}.{topic}", payload)
        found = [each.name for each in copies if each.created]
        cluster.expect(found == names, "listeners", f"{queue}.{topic} went to {found}, not {names}")
        wanted |= {each.id: payload for each in copies}
        await context.pause(0.05)
    leases = await client.lease(queue, worker=queue, count=100, lease=600)
    leased = {each.task_id: each.payload for each in leases}
    cluster.expect(leased == wanted, "copies", f"{queue} has other tasks than were published")


async def _count(cluster: SimCluster, context: ClientContext) -> None:
    key = own_queue(cluster)
    client, number, after = context.client, 0, 0
    while not context.is_stopping():
        number += 1
        added = await client.add_to_value(key, 1, ttl="1h")
        found = await client.values(key, after=after, wait=0.2)
        after = found.index
        is_right = (added, found) == (number, {key: b"%d" % number})
        cluster.expect(is_right, "values", f"addition {number} gave {added}, then {found}")
        await context.pause(0.03)


async def _serve_without_polling(cluster: SimCluster, context: ClientContext) -> None:
    """Act as a busy worker, whose queue must neither expire nor be deleted under any leader."""
    queue = own_queue(cluster)
    client, about = context.client, WorkerDescription(queues=[queue])
    announced_at = cluster.world.now
    await client.announce_worker(queue, about)
    await client.set_queue(queue, expires_unused=_UNUSED_SECONDS)
    await client.bind(queue, queue)
    while not context.is_stopping():
        await asyncio.sleep(_ANNOUNCE_SECONDS)
        with suppress(Conflict, UnavailableError):
            await client.delete_queue(queue, timeout=0.5)
        is_bound = any(each.queue == queue for each in await client.bindings())
        sent_at = cluster.world.now
        await client.announce_worker(queue, about)
        if cluster.world.now - announced_at > _LISTED_SECONDS:
            return  # This worker was cut off, so the cluster may have considered it dead.
        cluster.expect(is_bound, "queue-expiry", f"{queue} was deleted while a worker served it")
        announced_at = sent_at


async def _expire(cluster: SimCluster, context: ClientContext) -> None:
    queue = own_queue(cluster)
    client, used_at = context.client, cluster.world.now
    await client.set_queue(queue, expires_unused=_UNUSED_SECONDS)
    task = await client.enqueue(queue, b"", delay="1h")
    leaves_at, is_used = used_at + 2.5 * _UNUSED_SECONDS, True
    while not context.is_stopping():
        began_at = cluster.world.now
        if began_at < leaves_at:
            await client.lease(queue, worker=queue)
        is_there = (await client.task(task.id)).finished_at_ms is None
        is_used = is_used and cluster.world.now - used_at < 0.9 * _UNUSED_SECONDS
        if not is_there:
            cluster.expect(not is_used, "queue-expiry", f"{queue} expired while it was used")
            return
        used_at = began_at if began_at < leaves_at else used_at
        await asyncio.sleep(0.1)
