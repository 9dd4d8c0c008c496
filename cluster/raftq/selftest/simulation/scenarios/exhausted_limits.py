"""Clients exhaust the stored responses and the numbers of task names, while nodes die."""

import asyncio
from contextlib import closing, suppress
from functools import partial
from itertools import count
from typing import Final

from raftq.client.transport.connection import open_connection
from raftq.protocol.errors import OutcomeUnknown, UnavailableError
from raftq.protocol.idempotency import key_from_caller
from raftq.protocol.values import AddToValue, Sum
from raftq.protocol.versions import Since
from raftq.selftest.simulation.harness.cluster import SimCluster
from raftq.selftest.simulation.harness.node import NATIVE_PORT
from raftq.selftest.simulation.scenarios.workloads import inject_node_faults, looping
from raftq.selftest.workload import ClientContext

LIMITS: Final = {"ANSWERS_KEPT_MAX": 40, "TASK_NAMES_MAX": 2}
_QUEUE: Final = "many-names"


async def exhausted_limits(cluster: SimCluster) -> None:
    """A request with an idempotency key runs at most once, and every task keeps its name."""
    cluster.other_queues.add(_QUEUE)
    cluster.start_client("retrier", partial(_retry_keys, cluster))
    names: dict[bytes, str] = {}
    namer = partial(_name_task, cluster, names)
    cluster.start_client("namer", looping(cluster, namer, since=Since.USED_KEYS, mean_pause=0.1))
    await inject_node_faults(cluster)


async def _retry_keys(cluster: SimCluster, context: ClientContext) -> None:
    """Increment counters as an HTTP caller does: a retry has the same key and reports no age."""
    for round_number in count(1):
        await context.pause(0.05)
        if context.is_stopping():
            return
        if cluster.entry_version < Since.USED_KEYS:
            continue
        address = (context.random.choice(cluster.nodes).name, NATIVE_PORT)
        try:
            connection, _ = await open_connection(address, "retrier", timeout=0.5)
        except UnavailableError, OutcomeUnknown:
            continue
        with closing(connection), suppress(UnavailableError, OutcomeUnknown, TimeoutError):
            for number in (round_number, context.random.randrange(round_number)):
                key = f"counter-{number}"
                call = connection.call(AddToValue(key, 1, 0), 500, key_from_caller(key.encode()))
                reply = await asyncio.wait_for(call, 1.0)
                is_once = isinstance(reply, Sum) and reply.number == 1
                cluster.expect(is_once, "idempotency-keys", f"a retry for {key} returned {reply}")


async def _name_task(cluster: SimCluster, names: dict[bytes, str], context: ClientContext) -> None:
    name = f"name-{len(names)}"
    names[(await context.client.enqueue(_QUEUE, b"", name=name, delay="1h")).id] = name
    task_id = context.random.choice(list(names))
    found = (await context.client.task(task_id)).name
    cluster.expect(found == names[task_id], "task-names", f"{names[task_id]} became {found}")
