"""An operator uses the commands that no other scenario needs, and reads back their effects."""

from functools import partial

from raftq.client.consuming.follow_ups import enqueue_follow_up, publish_follow_up
from raftq.protocol.history import AttemptReport
from raftq.protocol.steps import FailedStep
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.workloads import lease_one, own_queue, run_with_restarts
from raftq.selftest.workload import ClientContext


async def administration(cluster: SimCluster) -> None:
    await run_with_restarts(
        cluster, [partial(x, cluster) for x in (_repair, _configure, _follow_up)]
    )


def _expect(cluster: SimCluster, actual: object, expected: object) -> None:
    cluster.expect(actual == expected, "other-answer", f"expected {expected}, but read {actual}")


async def _repair(cluster: SimCluster, context: ClientContext) -> None:
    """Start a delayed task early, let it die, retry it from a step, and delete its queue."""
    client, queue = context.client, own_queue(cluster)
    task, other = (client.new_task(b"", delay=600) for _ in range(2))
    await client.enqueue_parts([(queue, [task]), (queue, [other])])
    await client.edit(task.id, delay=0)
    token = (await lease_one(context, queue)).token
    await client._mark_secrets(token, 0, "password")
    await client.checkpoint(token, "kept", b"", position=1)
    await client.checkpoint(token, "dropped", b"", position=2, durations=[(2, 1, 0)])
    failure = FailedStep("failed", position=3, error="OSError", is_replayed=True)
    await client.record_failures(token, [failure], durations=[(3, 1, 0)])
    await client.report_attempts([AttemptReport(task.id, token, queue, "a line of its log")])
    await client.fail(token, "outage", is_final=True)
    await context.pause(0.1)
    await client.retry(task.id, from_step="dropped")
    listed = await client.steps(task.id)
    _expect(cluster, ([step.name for step in listed.steps], len(listed.failures)), (["kept"], 0))
    _expect(cluster, await client.cancel_where(queue=queue, text="outage"), 1)
    _expect(cluster, await client.purge(queue), 1)  # Only the other task is left.
    await client.delete_queue(queue)
    _expect(cluster, [status for status in await client.queues() if status.queue == queue], [])


async def _follow_up(cluster: SimCluster, context: ClientContext) -> None:
    """Send the follow-ups of a bridge to a queue that is full."""
    client, queue = context.client, own_queue(cluster)
    await client.set_queue(queue, max_tasks=1)
    await client.bind(queue, queue)
    await client.publish(queue, b"", delay=0)
    await enqueue_follow_up(client, queue, b"")
    await publish_follow_up(client, queue, b"")
    await client.unbind(queue, queue)
    _expect(cluster, await client.purge(queue), 3)


async def _configure(cluster: SimCluster, context: ClientContext) -> None:
    """Change settings, create and delete a schedule and a value, and read the results."""
    client, name = context.client, own_queue(cluster)
    await client.set_quota(max_tasks=10_000)
    await client.prefer_leader(context.random.choice(cluster.nodes).node_id)
    await client.set_schedule(name, name, b"", every=3_600)
    await client.set_value(name, b"", ttl=600)
    await context.pause(0.2)
    await client.delete_schedule(name)
    await client.delete_values(name)
    _expect(cluster, (await client.quota()).tasks_max, 10_000)
    _expect(cluster, [status for status in await client.schedules() if status.name == name], [])
    _expect(cluster, await client.values(name), {})
