"""An operator's retries and repairs pay nobody twice, and nobody after a refund."""

import pytest
from tests.support.oracle import repairs
from tests.support.oracle.faults import NoFaults
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.payrolls import IDIOMS, UNDOING_HANDLERS, Payroll

from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.repair.dependent_calls import DependentCalls
from raftq.client import AsyncClient

OUTCOMES = {
    **dict.fromkeys(["gather", "TaskGroup", "as_completed"], "retried"),
    **dict.fromkeys(["in_turn", "collect", "count", "wait", "semaphore", "pool"], "repaired"),
    **dict.fromkeys(["loop", "with_cleanup", "undo_all"], "rejected"),
}


@pytest.mark.parametrize("idiom", IDIOMS)
def test_each_idiom_is_finished_or_rejected(idiom):
    assert repairs.run_at_some_points(Payroll(idiom, emits=True, seed=1)) == OUTCOMES[idiom]


@pytest.mark.parametrize("handler", UNDOING_HANDLERS)
def test_a_refunded_payment_is_never_repaired(handler):
    assert repairs.run_at_some_points(Payroll("collect", handler, seed=2)) == "rejected"


@pytest.mark.slow
def test_generated_payrolls_are_repaired_safely_under_faults():
    outcomes = {repairs.run_at_some_points(Payroll.generate(seed)) for seed in range(60)}
    assert outcomes == {"retried", "repaired", "rejected"}


def test_the_oracle_notices_a_repair_without_its_check(monkeypatch):
    withdraw = RecordOutbox.withdraw
    monkeypatch.setattr(DependentCalls, "reason_to_reject_repair", lambda *_: None)
    monkeypatch.setattr(RecordOutbox, "withdraw", lambda *a, **_: withdraw(*a, has_dependents=True))
    with pytest.raises(Violation, match="handled failure withdrawn"):
        repairs.run(Payroll("collect", "refund", seed=2), NoFaults())


def test_the_oracle_notices_a_retry_from_the_failed_step(monkeypatch):
    monkeypatch.setattr(AsyncClient, "repair", lambda x, plan: x.retry(plan.id, from_step="pay-1"))
    with pytest.raises(Violation, match="settled step ran again"):
        repairs.run(Payroll("collect", seed=2), NoFaults())
