"""What an App's tasks cost three nodes and a worker. Running this measures one round.

The part is a kind of task, which is measured in a backlog. Without a part, single tasks arrive at
each of the steady rates.
"""

import json
import sys
import time
from pathlib import Path

from pydantic import BaseModel
from tests.peers.measuring import RATES, Kind, Setup
from tests.peers.processes import process

from raftq import App, Client
from raftq.selftest.bench import machine

SETUP = Setup.from_environment()
TEXT, BATCH = "x" * 256, 500
HISTORY_FLUSH_SECONDS = 1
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


def with_children(pids):
    return [member for pid in pids for member in (pid, *machine.all_children(pid))]


def cpu_seconds(roles):
    return {role: sum(map(machine.cpu_seconds, pids)) for role, pids in roles.items()}


def backlog_costs(kind, roles):
    """Return the CPU microseconds for each task, from its enqueue until it is in the history."""
    tasks = BATCH * max(round(24 * SETUP.seconds), 1)
    with Client(SETUP.address) as client:
        client.pause(plain.queue)
        before = cpu_seconds(roles)
        for first in range(0, tasks, BATCH):
            jobs = app.enqueue_many([DRAFTS[kind](first + offset) for offset in range(BATCH)])
        client.resume(plain.queue)
        assert jobs[-1].result("120s") == len(TEXT)
        time.sleep(HISTORY_FLUSH_SECONDS)
        after = cpu_seconds(roles)
        assert client.queue(plain.queue).counts["done"] > tasks, "the backlog was not drained"
    costs = {f"{kind}: {role}": (after[role] - before[role]) / tasks * 1e6 for role in roles}
    return costs | {f"{kind}: total": sum(costs.values())}


def steady_costs(rate, roles):
    """Return the cores and memory in use while evenly spaced tasks arrive, and no caller waits."""
    seconds = 3 * SETUP.seconds
    before, began_at = cpu_seconds(roles), time.monotonic()
    for number in range(round(rate * seconds)):
        time.sleep(max(began_at + number / rate - time.monotonic(), 0))
        limited.enqueue(TEXT)
    time.sleep(max(began_at + seconds - time.monotonic(), 0))
    after = cpu_seconds(roles)
    # Dividing by the planned duration keeps a cluster that falls behind from looking cheaper.
    costs = {f"{rate}/s: {role}, cores": (after[role] - before[role]) / seconds for role in roles}
    for role, pids in roles.items():
        memory_bytes = sum(machine.memory_bytes(pid)[0] for pid in pids)
        costs[f"{rate}/s: {role}, MB"] = memory_bytes / machine.MB
    return costs


def measure():
    command = [sys.executable, "-m", "raftq", "worker", "tests.peers.costs:app"]
    with process(Path(SETUP.directory), *command) as worker:
        DRAFTS[SETUP.part or Kind.OPTIONS](-1).enqueue().result("60s")
        roles = {"nodes": with_children(SETUP.node_pids), "worker": with_children([worker.pid])}
        if SETUP.part:
            return backlog_costs(SETUP.part, roles)
        time.sleep(HISTORY_FLUSH_SECONDS)
        return {name: cost for rate in RATES for name, cost in steady_costs(rate, roles).items()}


if __name__ == "__main__":
    print(json.dumps(measure()))
