"""Prints the state machine's CPU time, in microseconds, to lease and ack one task of each kind.

It reads one kind per line, and imports only raftq, so that a release can run it too. A limited
task is parked first, and the time for that is the second number. See `tenant_limits`.
"""

import gc
import sys
import time

import msgspec

from raftq.core.machine import Machine
from raftq.protocol.commands import Ack, AckItem, Enqueue, Lease, SetLimit
from raftq.protocol.options import KeyLimit, NewTask, Rate, TaskOptions
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire.entries import encode_entry

TASKS, TENANTS, BATCH = 20_000, 1_000, 100
CALL = msgspec.msgpack.encode([1, "export", [], {}])


class TimedMachine:
    def __init__(self):
        self.machine, self.index, self.seconds = Machine(), 0, 0.0
        self.now_ms = 1_800_000_000_000

    def apply(self, command, after_ms=0):
        self.index, self.now_ms = self.index + 1, self.now_ms + after_ms
        raw = encode_entry(ENTRY_VERSION, 0, self.now_ms, [command])
        began = time.thread_time()
        applied = self.machine.apply(raw, self.index)
        self.seconds += time.thread_time() - began
        assert not applied.errors, applied.replies
        return applied.replies[0]

    def lease(self):
        return self.apply(Lease(["q"], BATCH, 3_600_000, "worker", str(self.index))).leases


def microseconds(kind):
    timed = TimedMachine()
    if kind == "task":
        timed.apply(SetLimit("export", KeyLimit(BATCH)))
    elif kind == "tenants":
        from raftq.protocol.task_limits import DeclareLimit, LimitedTask

        per_key = KeyLimit(2, Rate(10, burst=2))
        timed.apply(DeclareLimit("export", KeyLimit(BATCH), per_key, [LimitedTask("q", "export")]))
    for first in range(0, TASKS, TENANTS):
        timed.apply(Enqueue("q", [new_task(kind, x) for x in range(first, first + TENANTS)]))
    timed.seconds, done, leases = 0.0, 0, timed.lease()
    while kind != "plain" and timed.machine.ready_count("q"):
        leases += timed.lease()
    parking_seconds, timed.seconds = timed.seconds, 0.0
    while done < TASKS:
        assert leases, "no task was admitted"
        timed.apply(Ack([AckItem(lease.token) for lease in leases]), after_ms=20)
        done, leases = done + len(leases), timed.lease()
    return timed.seconds / TASKS * 1e6, parking_seconds / TASKS * 1e6


def new_task(kind, number):
    options = TaskOptions(limit_key="export", fair_key=f"tenant-{number % TENANTS}")
    return NewTask(number.to_bytes(16), CALL, options=None if kind == "plain" else options)


if __name__ == "__main__":
    gc.disable()
    for line in sys.stdin:
        print(*microseconds(line.strip()), flush=True)
        gc.collect()
