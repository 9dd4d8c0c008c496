"""A state machine with one task that waits for signals and for other tasks."""

from tests.support.state_machine.machines import task_id
from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import (
    AnyWaitItem,
    EndRuns,
    EndWait,
    ReplayLease,
    Signal,
)

ID, A, B = map(task_id, (1, 2, 3))


class Waiting(Cluster):
    position = 0

    def take(self):
        self.leases += 1
        leases = self.one(ReplayLease(["q"], 1, 60_000, "w", str(self.leases), 0, True)).leases
        return leases[0].token if leases else self.machine.task(ID).token

    def item(self, kind, waits):
        self.position += 1
        return kind(self.take(), waits[0].name, position=self.position, waits=list(waits))

    def suspend(self, *waits):
        return self.one(EndRuns([self.item(AnyWaitItem, waits)])).items[0]

    def end_wait(self, *waits):
        return self.one(self.item(EndWait, waits)).step

    def send(self, name="go"):
        return self.one(Signal(ID, name, b"1"))

    def elapse(self, ms):
        self.wall_at_ms += ms
        self.apply()

    def apply(self, *commands, **options):
        self.index += 1
        applied = super().apply(*commands, **options)
        self.wall_at_ms = self.machine.wall_now_ms
        return applied

    @property
    def listed(self):
        return self.machine.steps(ID)

    @property
    def names(self):
        return [step.name for step in self.listed.steps]

    @property
    def left_ms(self):
        return self.listed.wait_until_ms - self.machine.wall_now_ms
