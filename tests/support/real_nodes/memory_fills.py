"""Fills a node that has a memory limit with each kind of state, restarts it, and drains it.

Run all kinds with `make test-memory`, or some with `ARGS='--limit cgroup steps values'`. With
`--nodes 3`, the leader is killed during the drain.
"""

import argparse
import asyncio
import re
import tempfile
import time
from collections import Counter
from contextlib import suppress
from itertools import count
from pathlib import Path

from tests.support.apps.draining_worker import FAN_OUT
from tests.support.real_nodes.capped_cluster import (
    DEADLINE_SECONDS,
    LIMITS,
    STALL_SECONDS,
    CappedCluster,
    draining_worker,
    write_snapshot,
)

from raftq.client import AsyncClient
from raftq.client.consuming.follow_ups import enqueue_follow_up, publish_follow_up
from raftq.protocol import limits
from raftq.protocol.commands import (
    AckItem,
    AgainItem,
    AnyWaitItem,
    EnqueuePart,
    ExtendItem,
    FailItem,
    OpenWait,
    RequeueItem,
    SuspendItem,
    WaitItem,
)
from raftq.protocol.errors import CommitTimeout, InvalidRequest, QueueFull, RateLimited
from raftq.protocol.feeds import FeedBatch, FeedEntry, pack_entries
from raftq.protocol.history import AttemptReport
from raftq.protocol.limits import DAY_MS, KIB, MIB, MINUTE_MS
from raftq.protocol.options import KeyLimit, Rate
from raftq.protocol.steps import FailedStep
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask
from raftq.protocol.wire.envelope import call_payload

QUEUES = ("q", "other", "first")
KINDS = {}
"""By name: a function that adds some state, the operations that store such state, and the number
of rounds after which a built-in limit keeps it from growing, if there is one."""
STORES_NOTHING = """
    cancel confirm erase delete_queue unbind delete_values delete_schedule group_delete_queue
    request_cancel set_quota put_group join_group retire_group prefer_leader spread_queue
    copy_settings
"""
"""These remove state, set a field, or are limited to `GROUPS_MAX` or `SPREAD_QUEUES_MAX` rows."""


class HeldBack(Exception):
    """The node leases none of its ready tasks."""


async def gather(calls):
    """Wait for all calls, even if one fails."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


class Filler:
    def __init__(self, client, limit_mib):
        self.client = client
        self.limit_mib = limit_mib
        self.names = []
        self.tokens = []
        self.remove = None
        """Removes the thing with one of `names`."""

    def new_names(self, number, remove=None):
        self.remove = remove
        self.names += [f"{len(self.names) + at:0100}" for at in range(number)]
        return self.names[-number:]

    async def leases(self, number=200):
        """Lease from a backlog that was accepted before memory was short."""
        if not self.tokens:
            for _ in range(self.limit_mib // 32):
                await self.client.enqueue_many("q", [b"x"] * max(20 * number, 2_000))
        leases = await self.client.lease("q", worker="w", count=number, lease=3_600, wait=2)
        if not leases:
            raise HeldBack
        self.tokens += [lease.token for lease in leases]
        return leases

    async def sleep(self, leases):
        items = [SuspendItem(x.token, "sleep", DAY_MS, signals=["go"]) for x in leases]
        await self.client.suspend_many(items)

    async def run_all(self, result):
        await self.client.set_queue("q", result_ttl=limits.RESULT_RETENTION_MS // 1_000)
        while (await self.client.queue("q")).counts["ready"]:
            leases = await self.client.lease("q", worker="w", count=1_000, wait=120)
            assert leases, "the backlog does not drain"
            await self.client.ack_many([AckItem(x.token, result) for x in leases], timeout=60)
            await self.client.record(leases[-1].task_id)  # The history must not leave a gap.

    async def requeue(self):
        for at in range(0, len(self.tokens), 1_000):
            items = [RequeueItem(token) for token in self.tokens[at : at + 1_000]]
            await self.client.requeue_many(items, timeout=60)

    async def drain(self, on_progress):
        """Act as an operator until workers have done every task: send signals and retry."""
        done, progressed_at = -1, time.monotonic()
        while True:
            statuses = [await self.client.queue(queue) for queue in QUEUES]
            counts = sum([Counter(status.counts) for status in statuses], Counter())
            if counts["done"] == sum([status.enqueued for status in statuses]):
                return counts["done"]
            if counts["done"] > done:
                done, progressed_at = counts["done"], time.monotonic()
                await on_progress(done)
            assert time.monotonic() - progressed_at < STALL_SECONDS, f"stalled with {counts}"
            with suppress(RateLimited):
                if counts["dead"]:
                    await self.client.retry_where(queue="q")
                if counts["scheduled"]:
                    page = await self.client.tasks_page(queue="q", signal="go", max_count=1_000)
                    await gather(self.client.signal(task.id, "go") for task in page.tasks)
            await asyncio.sleep(0.2)

    async def remove_rest(self):
        for at in range(0, len(self.names) if self.remove else 0, 500):
            await gather(map(self.remove, self.names[at : at + 500]))


def kind(operations, rounds=None):
    def register(add):
        KINDS[add.__name__] = add, operations.split(), rounds

    return register


@kind("enqueue")
async def plain_tasks(client, filler):
    await client.enqueue_many("q", [b"x"] * 10_000)


@kind("enqueue_parts")
async def tasks_with_keys(client, filler):
    keys = ("unique_key", "order_key", "limit_key", "fair_key")
    tasks = [client.new_task(b"x", **dict.fromkeys(keys, x)) for x in filler.new_names(1_000)]
    await client.enqueue_parts([("q", tasks)])


@kind("enqueue")
async def dependencies(client, filler):
    parents = [task.id for task in await client.enqueue_many("q", [b"x"] * 200)]
    await client.enqueue_many("q", [client.new_task(b"x", depends_on=parents) for _ in range(100)])


@kind("sweep group_sweep edit requeue")
async def moved_tasks(client, filler):
    await client.enqueue_many("q", [b"x"] * 10_000)
    await client.move("other", queue="q")


@kind("publish overriding_publish")
async def published_tasks(client, filler):
    await gather(client.bind("q", "news", name=f"listener{at}") for at in range(200))
    await gather(client.publish("news", b"x", order_key="k") for _ in range(20))


@kind("enqueue_follow_ups publish_follow_up")
async def follow_ups_of_bridges(client, filler):
    await client.bind("q", "next")
    for send, target in ((enqueue_follow_up, "q"), (publish_follow_up, "next")):
        await gather(send(client, target, b"x", unique_key=x) for x in filler.new_names(500))


@kind("ack background_ack", rounds=300)
async def results(client, filler):
    for ack in (client.ack_many, client._ack_in_background):
        await ack([AckItem(x.token, bytes(50 * KIB)) for x in await filler.leases(20)])


@kind("ack", rounds=1)
async def results_kept_for_an_hour(client, filler):
    batches = [await client.enqueue_many("q", [b"x"] * 200) for _ in range(filler.limit_mib)]
    await filler.run_all(bytes(5 * KIB))
    for first, *_ in batches:
        assert (await client.task(first.id)).result == bytes(5 * KIB)


@kind("ack")
async def follow_ups(client, filler):
    (lease,) = await filler.leases(1)
    tasks = [client.new_task(b"x", unique_key=name) for name in filler.new_names(1_000)]
    await client.ack_many([AckItem(lease.token, None, [EnqueuePart("other", tasks)])])


@kind("ack")
async def fan_outs(client, filler):
    """The remaining parents are in front of all follow-ups when the workers start."""
    if not filler.names:
        await client.enqueue_many("q", [FAN_OUT] * filler.limit_mib)
    leases = await client.lease("q", worker="w", wait=2)
    if not leases or leases[0].payload != FAN_OUT:
        raise HeldBack
    filler.tokens.append(leases[0].token)
    tasks = [client.new_task(b"x", unique_key=name) for name in filler.new_names(1_000)]
    await client.ack_many([AckItem(leases[0].token, None, [EnqueuePart("q", tasks)])])


@kind("checkpoint record_step timed_step suspend")
async def steps(client, filler):
    leases = await filler.leases()
    for step in range(10):
        await gather(client.checkpoint(x.token, f"s{step}", bytes(1_000)) for x in leases)
    await filler.sleep(leases)


@kind("checkpoint")
async def large_steps(client, filler):
    leases = await filler.leases(50)
    await gather(client.checkpoint(x.token, "draft", bytes(20_000)) for x in leases)
    await filler.sleep(leases)


@kind("record_failures timed_failures")
async def failures(client, filler):
    leases = await filler.leases(50)
    failed = [FailedStep("step", at, "e" * 900, True) for at in range(1, 21)]
    await gather(client.record_failures(x.token, failed) for x in leases)
    await filler.sleep(leases)


@kind("start_waits")
async def wait_notes(client, filler):
    leases, note = await filler.leases(50), bytes(30 * KIB)
    await client.suspend_many(
        [WaitItem(x.token, "w", DAY_MS, signals=["go"], position=1, note=note) for x in leases]
    )


@kind("end_runs")
async def rounds(client, filler):
    await client.end_runs([AgainItem(x.token, bytes(50 * KIB)) for x in await filler.leases(40)])


@kind("signal signal_with_start")
async def signals(client, filler):
    task = client.new_task(b"x")
    await client.signal_with_start("q", task, "news", b"")
    await gather(client.signal(task.id, "news", bytes(10 * KIB)) for _ in range(90))


@kind("keyed_signal keyed_signal_with_start")
async def keyed_signals(client, filler):
    task, value = client.new_task(b"x"), bytes(10 * KIB)
    await client.signal_with_start("q", task, "news", b"", idempotency_key="first")
    await gather(client.signal(task.id, "news", value, idempotency_key=str(n)) for n in range(90))


@kind("end_wait widen_wait")
async def open_waits(client, filler):
    waits = [OpenWait(str(n), n * DAY_MS, 0, ["go"] if n == 1 else []) for n in range(200)]
    leases = await filler.leases(20)
    await gather(client.end_wait(AnyWaitItem(x.token, "0", waits=waits)) for x in leases)
    await gather(client.widen_wait(x.token, "0", ["news"]) for x in leases)
    await client.end_runs([AnyWaitItem(x.token, "1", waits=waits[1:]) for x in leases])


@kind("emit")
async def feeds(client, filler):
    leases = await filler.leases(50)
    entries = pack_entries([FeedEntry(f"name{at}", bytes(2 * KIB)) for at in range(10)])
    await client.emit([FeedBatch(x.token, 0, entries) for x in leases])
    await filler.sleep(leases)


@kind("extend")
async def progress(client, filler):
    leases = await filler.leases(500)
    await client.extend_many([ExtendItem(x.token, 3_600_000, bytes(4 * KIB)) for x in leases])


@kind("fail")
async def errors(client, filler):
    leases = await filler.leases(500)
    await client.fail_many([FailItem(x.token, "e" * 4_000, is_final=True) for x in leases])


@kind("fail retry_task")
async def retries(client, filler):
    await client.fail_many(
        [FailItem(x.token, "e" * 4_000, MINUTE_MS) for x in await filler.leases(500)]
    )


@kind("mark_secrets")
async def secret_marks(client, filler):
    leases, keywords = await filler.leases(500), [f"{number:064}" for number in range(16)]
    await gather(client._mark_secrets(x.token, *keywords) for x in leases)


@kind("report_attempts", rounds=70)
async def attempt_logs(client, filler):
    leases = await filler.leases()
    await client.report_attempts(
        [AttemptReport(x.task_id, x.token, "q", "l" * 16_000) for x in leases]
    )


@kind("set_value set_result")
async def values(client, filler):
    keys = filler.new_names(200, lambda key: client.delete_values([key]))
    await gather(client.set_value(key, bytes(4 * KIB), ttl=3_600) for key in keys)


@kind("add_to_value")
async def counters_and_stored_responses(client, filler):
    keys = filler.new_names(1_000, lambda key: client.delete_values([key]))
    await gather(client.add_to_value(key, 1, ttl=3_600) for key in keys)


@kind("set_schedule")
async def schedules(client, filler):
    names = filler.new_names(20, client.delete_schedule)
    await gather(client.set_schedule(x, "q", bytes(60 * KIB), every=86_400) for x in names)


@kind("bind")
async def bindings(client, filler):
    names = filler.new_names(500, lambda name: client.unbind("q", name))
    await gather(client.bind("q", name) for name in names)


@kind("set_queue group_set_queue")
async def queues(client, filler):
    weights = {f"{at:0200}": 2 for at in range(50)}
    names = filler.new_names(100, client.delete_queue)
    await gather(client.set_queue(name, fair_weights=weights) for name in names)


@kind("set_limit")
async def key_limits(client, filler):
    await gather(
        client.set_limit(x, concurrency=1) for x in filler.new_names(500, client.set_limit)
    )


async def declare_export(client, total, per_fair_key=NO_LIMIT):
    await client._declare_limit(
        DeclareLimit("k", total, per_fair_key, [LimitedTask("q", "export")])
    )


async def park_backlog(client, filler):
    """Take the last slots. An idle worker's requests then park every task that is ready."""
    while (await client.queue("q")).counts["ready"]:
        leases = await client.lease("q", worker="w", count=200, lease=3_600, wait=1)
        filler.tokens += [lease.token for lease in leases]


@kind("declare_limit enqueue")
async def parked_plain_tasks(client, filler):
    """The limit is declared for a backlog that has already filled the node."""
    try:
        await client.enqueue_many("q", [call_payload("export", [], {})] * 10_000)
    except RateLimited, QueueFull:
        await declare_export(client, KeyLimit(concurrency=200))
        await park_backlog(client, filler)
        raise


@kind("declare_limit enqueue")
async def tenants(client, filler):
    """Each tenant has a parked task. Its bucket is still refilling after the drain."""
    await declare_export(client, NO_LIMIT, KeyLimit(1, Rate(1, DAY_MS, burst=3)))
    keys = 2 * filler.new_names(500)
    await client.enqueue_many("q", [client.new_task(b"x", name="export", fair_key=x) for x in keys])
    leases = await client.lease("q", worker="w", count=1_000, lease=3_600, wait=2)
    filler.tokens += [lease.token for lease in leases]


@kind("declare_limit withdraw_limit")
async def declarations(client, filler):
    tasks = [LimitedTask("q", x) for x in filler.new_names(2_000)]
    await client._declare_limit(DeclareLimit("k", KeyLimit(concurrency=1), NO_LIMIT, tasks))
    await client._withdraw_limit(tasks)


@kind("set_override")
async def overrides(client, filler):
    names = filler.new_names(500, lambda name: client.set_override("q", name))
    await gather(client.set_override("q", name, concurrency=1) for name in names)


async def patiently(method, *arguments):
    """Repeat a call for as long as the node asks for that. A full node purges slowly.

    Each call gets the whole timeout. With a shorter one, the client's last retry could be in flight
    at the deadline, and would raise `CommitTimeout` although the node is responsive.
    """
    seconds = 4 * DEADLINE_SECONDS
    async with asyncio.timeout(seconds):
        while True:
            with suppress(RateLimited):
                return await method(*arguments, timeout=seconds)


async def fill(name, filler):
    """Add state until the node stops that, and return how it did."""
    add, _, rounds_max = KINDS[name]
    try:
        for _ in count() if rounds_max is None else range(rounds_max):
            await add(filler.client, filler)
    except HeldBack:
        assert (await filler.client.queue("q")).counts["ready"], "the backlog was too small"
        return "leases are held back"
    except CommitTimeout:  # The last retry of a rejected call can end at the client's deadline.
        is_short = "memory_short" in str((await filler.client.cluster()).findings)
        assert (
            is_short or (await filler.client.queue("q")).enqueued > limits.TASKS_LIVE_MAX - 20_000
        )
        return RateLimited.code if is_short else QueueFull.code
    except (RateLimited, QueueFull, InvalidRequest) as error:
        causes = f"memory|unfinished tasks|{limits.BINDINGS_MAX}|{limits.LIMITS_MAX}"
        assert re.search(causes, error.message), error
        return error.code
    return "bounded"


async def check_kind(name, directory, limit, limit_mib, nodes=1):
    """Fill, snapshot, restart and drain a cluster, and return a line about it."""
    with CappedCluster(directory, limit, limit_mib, nodes) as cluster:
        async with cluster.watched(), AsyncClient(cluster.addresses) as client:
            filler = Filler(client, limit_mib)
            for queue in QUEUES:  # Outcomes would otherwise stay for an hour.
                await client.set_queue(queue, result_ttl=1)
            await client.enqueue_many("first", [b"x"] * 2_000)
            ending = await fill(name, filler)
            tasks = sum([(await client.queue(x)).enqueued for x in ("q", "other")])
            await filler.requeue()
            await write_snapshot(client, cluster.nodes[0])
            cluster.restart()
            failovers_left = int(nodes > 1)

            async def fail_over(done):
                nonlocal failovers_left
                if failovers_left and done > len(filler.tokens) + 4_000:
                    failovers_left -= 1
                    await cluster.kill_and_start_leader(client)

            async with AsyncClient(cluster.addresses, timeout=60) as filler.client:
                with draining_worker(cluster, QUEUES):
                    done = await filler.drain(fail_over)
            assert not failovers_left, "the backlog was too small for a failover"
            await filler.remove_rest()
            await patiently(client.enqueue, "mail", b"hello")
            assert await client.lease("mail", worker="w", wait=60)
    held = len(filler.names) or len(filler.tokens) or tasks
    peak_mib = cluster.peak_bytes // MIB
    return f"{name}: {ending} at {held:,}; {done:,} tasks done; peak of {peak_mib} MiB"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", help=", ".join(KINDS))
    parser.add_argument("--limit", choices=LIMITS, default="ulimit")
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--nodes", type=int, default=1)
    options = parser.parse_args()
    runs = [(name, options.nodes) for name in options.kinds or KINDS]
    if not options.kinds:
        runs.append(("follow_ups", 3))
    for name, nodes in runs:
        with tempfile.TemporaryDirectory() as directory:
            check = check_kind(name, Path(directory), options.limit, options.mib, nodes)
            print(asyncio.run(check) + (f" on {nodes} nodes" if nodes > 1 else ""), flush=True)


if __name__ == "__main__":
    main()
