"""What an App's tasks cost three nodes and a worker. Running this measures one round.

The part is `STEADY`, or a kind of task that is measured in a backlog. By default, all kinds are.
"""

import math
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import batched, count, islice
from pathlib import Path

from pydantic import BaseModel
from tests.peers.measuring import RATES, STEADY, Kind, Setup, Tally
from tests.peers.processes import cpu_seconds, family_of, process
from tests.peers.slices import report, slices, wait_for_turn

from raftq import App, Client
from raftq.selftest.bench import machine

SETUP = Setup.from_environment()
TEXT, BATCH = "x" * 256, 500
HISTORY_FLUSH_SECONDS = 1
NUMBERS = count()
app = App(SETUP.address, timeout=60)


class Mail(BaseModel):
    text: str
    copies: int = 1


def length(text: str) -> int:
    return len(text)


@app.task(name="model")
def model(mail: Mail) -> int:
    return len(mail.text)


plain = app.task(name="plain")(length)
limited = app.task(name="limited", max_attempts=5, timeout="30s")(length)
expiring = app.task(name="expiring", result_ttl="10m")(length)
named = [app.task(name=f"name{number}")(length) for number in range(30)]
DRAFTS = {
    Kind.PLAIN: lambda _: plain.draft(TEXT),
    Kind.OPTIONS: lambda _: limited.draft(TEXT),
    Kind.RESULT_TTL: lambda _: expiring.draft(TEXT),
    Kind.NAMES: lambda number: named[number % len(named)].draft(TEXT),
    Kind.MODEL: lambda _: model.draft(Mail(text=TEXT)),
    Kind.UNIQUE_KEY: lambda number: plain.options(unique_key=f"user-{number}").draft(TEXT),
}


def cpu_of(roles):
    return {role: sum(map(cpu_seconds, pids)) for role, pids in roles.items()}


def run_backlog(client, kind, tasks):
    client.pause(plain.queue)
    for batch in batched(islice(NUMBERS, tasks), BATCH, strict=False):
        jobs = app.enqueue_many([DRAFTS[kind](number) for number in batch])
    client.resume(plain.queue)
    assert jobs[-1].result("120s") == len(TEXT)


def backlog_costs(kinds, repeats, roles):
    """Return the CPU microseconds for each task, from its enqueue until it is in the history."""
    tally, tasks = Tally(), SETUP.scaled(5_000)

    def add_after_flush(kind, before):
        time.sleep(HISTORY_FLUSH_SECONDS)
        for role, seconds in cpu_of(roles).items():
            tally.add(f"{kind}: {role}", (seconds - before[role]) * 1e6, tasks)
            tally.add(f"{kind}: total", (seconds - before[role]) * 1e6, tasks / len(roles))
        counts = client.queue(plain.queue).counts
        assert not (counts["ready"] or counts["leased"] or counts["dead"]), counts

    # The wait for the history overlaps with the next program's slice.
    with Client(SETUP.address) as client, ThreadPoolExecutor(1) as background:
        for kind in kinds:
            run_backlog(client, kind, BATCH)
        flushed = background.submit(time.sleep, HISTORY_FLUSH_SECONDS)
        # In a fixed order, the same kind would always pay for the first snapshot.
        for kind in [kind for _ in range(repeats) for kind in random.sample(kinds, len(kinds))]:
            wait_for_turn()
            flushed.result()
            before = cpu_of(roles)
            run_backlog(client, kind, tasks)
            flushed = background.submit(add_after_flush, kind, before)
        flushed.result()
    return tally.rows()


def offer(rate, seconds):
    began_at = time.monotonic()
    for number in range(round(rate * seconds)):
        time.sleep(max(began_at + number / rate - time.monotonic(), 0))
        limited.enqueue(TEXT)
    time.sleep(max(began_at + seconds - time.monotonic(), 0))


def steady_costs(roles):
    """Return the cores and memory in use while evenly spaced tasks arrive, and no caller waits."""
    tally, seconds = Tally(), HISTORY_FLUSH_SECONDS * math.ceil(4 * SETUP.seconds)
    time.sleep(HISTORY_FLUSH_SECONDS)
    for rate in RATES:
        for _ in slices(SETUP.long_slices):
            if rate:  # Otherwise the first flush of the history would come after the slice.
                offer(rate, HISTORY_FLUSH_SECONDS / 2)
            before = cpu_of(roles)
            offer(rate, seconds)
            for role, after in cpu_of(roles).items():
                # The planned duration keeps a cluster that falls behind from looking cheaper.
                tally.add(f"{rate}/s: {role}, cores", after - before[role], seconds)
                memory_bytes = sum(machine.memory_bytes(pid)[0] for pid in roles[role])
                tally.add(f"{rate}/s: {role}, MB", memory_bytes, machine.MB)
    return tally.rows()


def measure():
    command = [sys.executable, "-m", "raftq", "worker", "tests.peers.costs:app"]
    with process(Path(SETUP.directory), *command) as worker:
        plain.enqueue(TEXT).result("60s")
        nodes = [member for pid in SETUP.node_pids for member in family_of(pid)]
        roles = {"nodes": nodes, "worker": family_of(worker.pid)}
        if SETUP.part == STEADY:
            return steady_costs(roles)
        if SETUP.part:
            return backlog_costs([SETUP.part], SETUP.slices, roles)
        return backlog_costs(list(Kind), SETUP.long_slices, roles)


if __name__ == "__main__":
    report(measure())
