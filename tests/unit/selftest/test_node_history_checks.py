"""The comparison of each node's history with the clients' record."""

import pytest
from tests.support.state_machine.histories import A, Script, granted, rules
from tests.support.state_machine.machines import entry

from raftq.core.machine import Machine
from raftq.protocol.commands import Ack, AckItem, Enqueue, Lease
from raftq.protocol.history import Gap
from raftq.protocol.options import NewTask
from raftq.selftest.observations import ClusterObservations, NodeHistory, RecordedOutcome

RIGHT = RecordedOutcome(A, "done", b"sent")


@pytest.mark.parametrize(
    ("outcomes", "gaps", "expected"),
    [
        ([RIGHT], [], set()),
        ([], [], {"history-missing"}),
        ([], [Gap(900, 1_000)], set()),
        ([], [Gap(0, 999), Gap(1_001, 2_000)], {"history-missing"}),
        ([RIGHT, RIGHT], [], {"history-twice"}),
        ([RecordedOutcome(A, "done", b"other")], [Gap(0, 2_000)], {"history-wrong"}),
        ([RecordedOutcome(A, "cancelled", None)], [], {"history-wrong"}),
    ],
)
def test_an_acked_task_is_recorded_once_unless_it_is_in_a_gap(outcomes, gaps, expected):
    script = Script()
    script.enqueue(0, A)
    script.lease(10, granted(A, 1))
    script.ack(20, 1, b"sent")
    commands = Enqueue("q", [NewTask(A, b"p")]), Lease(["q"], 1, 1_000, "w", "r")
    machine = Machine()
    machine.apply(entry(*commands, Ack([AckItem(1, b"sent")]), wall_at_ms=1_000), 1)
    observations = ClusterObservations(histories={"n1": NodeHistory(outcomes, gaps)})
    observations.keep_machine("n1", 1, machine)
    assert rules(script, observations) == expected
