"""Tasks use finished tasks and results that have left memory or are about to, while nodes die.

The leader recalls such a task from its history, and holds it in memory for `RECALL_MS`.
"""

from typing import Final

from raftq.protocol.commands import WaitItem
from raftq.protocol.errors import UnknownTask
from raftq.protocol.fields import TaskState
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.scenarios.cluster_faults import others, require_leader
from raftq.selftest.simulation.scenarios.workloads import lease_one, own_queue, run_with_restarts
from raftq.selftest.workload import ClientContext

LIMITS: Final = {
    "RESULT_BYTES_KEPT_MAX": 64,
    "RECALL_MS": 1_000,
    "TOMBSTONE_MS": 3_000,
    "RESULT_VALUE_BYTES_IN_MEMORY": 1,
    "RESULT_VALUE_MS_IN_MEMORY": 100,
}
"""Memory keeps four results, and holds and tombstones expire within a run."""


async def recalls(cluster: SimCluster) -> None:
    """An evicted task can be joined and depended on, unless it was erased."""
    clients = _RecallClients(cluster)
    await run_with_restarts(cluster, [clients.run_task] * 3)
    # A follower that loads recalled tasks from a snapshot must evict them when its peers do.
    await require_leader(cluster)
    leader = await require_leader(cluster, warm_up=1.0)
    others(cluster, leader)[0].restart()


class _RecallClients:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._done: list[bytes] = []
        """The tasks that have succeeded. The result of each one is its id."""

    async def run_task(self, context: ClientContext) -> None:
        """Run a task that uses earlier ones, and then erase it or offer it to later ones."""
        client, random, queue = context.client, context.random, own_queue(self._cluster)
        task_id = (await client.enqueue(queue, b"")).id
        if self._done:
            await self._use(context, queue, [random.choice(self._done), self._done[-1]])
        await client.ack((await lease_one(context, queue)).token, task_id)
        await context.pause(0.1)
        if random.random() < 0.2:
            await client.erase(task_id)
            state = await _state_of_child(context, queue, [task_id])
            text = f"{task_id.hex()} was erased, but has a new child that is {state}"
            self._cluster.expect(state is None, "erased-recalled", text)
        else:
            await client.set_result(task_id.hex(), task_id, ttl=600)
            self._done.append(task_id)

    async def _use(self, context: ClientContext, queue: str, ids: list[bytes]) -> None:
        """Join or depend on finished tasks, and read their results. Each result is its task id."""
        cluster, client, ids = self._cluster, context.client, sorted(set(ids))
        in_memory_until_ms = cluster.world.now_ms + 0.9 * LIMITS["RECALL_MS"]
        if context.random.random() < 0.7:
            lease = await lease_one(context, queue)
            await client.suspend_many([WaitItem(lease.token, "join", tasks=ids)])
            children = (await client.steps(lease.task_id)).children
            is_right, text = [child.result for child in children] == ids, f"joined as {children}"
        else:
            state = await _state_of_child(context, queue, ids)
            is_right, text = state is TaskState.READY, f"the parents of a task that is {state}"
        # A frozen leader can outlast `RECALL_MS` (a minute in production) and evict them again.
        if cluster.world.now_ms < in_memory_until_ms:
            cluster.expect(is_right, "not-recalled", f"the finished tasks {ids} were {text}")
        results = {task_id.hex(): task_id for task_id in ids}
        stored = await client.values(list(results))
        cluster.expect(stored == results, "result-lost", f"{results} were read as {stored}")


async def _state_of_child(
    context: ClientContext, queue: str, parents: list[bytes]
) -> TaskState | None:
    """Return the state in which a child of some tasks starts, or None if a parent is unknown."""
    try:
        child = await context.client.enqueue(queue, b"", depends_on=parents)
    except UnknownTask:
        return None
    await context.client.cancel(child.id)
    return child.state
