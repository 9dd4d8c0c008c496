"""Drives a state machine that is dumped and loaded after every command."""

from tests.support.state_machine.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Enqueue,
    Fail,
    FailItem,
    Suspend,
    SuspendItem,
    WorkerLease,
)
from raftq.protocol.options import NewTask, TaskOptions


class Cluster(Driver):
    """Continues from a snapshot after every entry, so that each rule also holds across one."""

    leases = 0

    def one(self, command, mark=None):
        reply = super().one(command, mark)
        self.machine = Machine.load(self.machine.dump())
        self.machine.check_invariants()
        return reply

    def add(self, number, queue="q", delay_ms=0, after=(), priority=5, **options):
        options = TaskOptions(depends_on=[*map(task_id, after)], **options)
        task = NewTask(task_id(number), b"call %d" % number, priority, delay_ms, options=options)
        return self.one(Enqueue(queue, [task]))

    def take(self, queue="q"):
        self.leases += 1
        leases = self.one(WorkerLease([queue], 1, 10_000, "w", f"r{self.leases}", 0, True)).leases
        return leases[0] if leases else None

    def succeed(self, queue="q", result=None):
        lease = self.take(queue)
        self.one(Ack([AckItem(lease.token, result)]))
        return lease.payload

    def kill(self, queue="q"):
        self.one(Fail([FailItem(self.take(queue).token, "outage", is_final=True)]))

    def wait(self, name="wait", **what):
        (settled,) = self.one(Suspend([SuspendItem(self.take().token, name, **what)])).items
        return settled

    def states(self, *numbers):
        return " ".join(self.machine.task(task_id(each)).state for each in numbers)

    def recorded(self, number=1):
        return [(x.name, x.kind, x.value) for x in self.machine.steps(task_id(number)).steps]

    def would_resume(self, *numbers):
        dead = [self.machine.record_of(task_id(each)) for each in numbers]
        return [int.from_bytes(each.id) for each in self.machine.resumed_by(dead)]
