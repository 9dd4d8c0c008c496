"""Generated durable tasks behave like one uninterrupted run, whatever fault happens wherever."""

import pytest
from tests.support.oracle import in_memory, strategies
from tests.support.oracle.faults import NoFaults
from tests.support.oracle.history import Started
from tests.support.oracle.programs import (
    ENDLESS,
    FOREVER,
    Concurrent,
    Echo,
    Finally,
    Invalid,
    Loop,
    Malformed,
    Program,
    Sleep,
    SoftDeadline,
    Spawn,
    Step,
    Try,
    Wait,
)
from tests.support.oracle.strategies import LISTENER, time_out
from tests.support.state_machine.samples import given_sample


def strict(*body, **options):
    return Program(body, is_async=True, is_strict=True, **options)


def race(*branches):
    return Concurrent(branches, "race")


def handler(ending):
    return Program((Try((Step(FOREVER),), (Step(),), ending=ending),))


REMINDERS = Concurrent(((LISTENER,), (Step(), Loop((Sleep(),)))), "background")
EXAMPLES = {
    "caught repeated name": strict(Try((Invalid("repeated name"),)), Step()),
    "caught unstorable value": strict(Try((Invalid("unstorable value"),), (Step(),))),
    "caught limit": strict(Try((Invalid("large value"),))),
    "raise in a helper": handler("raise other in helper"),
    "accident in a handler": handler("KeyError"),
    "corrected signal": Program((Malformed(),)),
    "malformed signal and a manual retry": Program((Malformed(is_corrected=False),)),
    "soft deadline": strict(SoftDeadline(then=Sleep())),
    "order of done": strict(SoftDeadline(prompt=5)),
    "as_completed": strict(Concurrent(((Step(), Sleep()),) * 3, "as_completed")),
    "signal beats sleep": strict(race((Sleep(ENDLESS, loses=True),), (Wait(),))),
    "sleep beats signal": strict(race((LISTENER,), (Sleep(),))),
    "listener": strict(REMINDERS),
    "cancellation next to a listener": strict(REMINDERS, cancel_at=1),
    "timer keeps running": strict(race((time_out(1.5),), (Sleep(wins=True), Sleep(loses=True)))),
    "signals from a step": Program((Echo((1, 1)),)),
    "changed argument": strict(Sleep(), mistake="step_changed_argument"),
    "enqueue outside a step": strict(Sleep(), mistake="enqueue_outside_step"),
}


@pytest.mark.parametrize("name", EXAMPLES)
def test_examples_match_the_interpreter_with_each_fault_at_each_point(name):
    in_memory.run_at_every_point(EXAMPLES[name])


def test_signals_that_have_arrived_are_received_in_one_run():
    program = Program((Wait(), Wait()), has_early_signals=True)
    events = in_memory.run(program, NoFaults()).events
    assert sum(isinstance(event, Started) for event in events) == 1
    in_memory.run_at_every_point(program)


@given_sample(strategies.programs(), sample=240, total=600)
def test_programs_match_the_interpreter_under_many_faults(program):
    in_memory.run_at_some_points(program)


@pytest.mark.slow
@given_sample(strategies.programs(), sample=8, total=25)
def test_programs_match_the_interpreter_with_each_fault_at_each_point(program):
    in_memory.run_at_every_point(program)


@pytest.mark.parametrize("ending", ["raise other", "RetryLater"])
def test_a_branch_inside_a_handler_replaces_its_own_failure_and_not_the_outer_one(ending):
    branch = (Try((Step(FOREVER),), (Step(),), ending=ending),)
    saga = Try((Step(FOREVER),), (Concurrent((branch, (Step(),))),))
    in_memory.run_at_some_points(Program((saga,), is_async=True))


@pytest.mark.parametrize("seed", range(8))
def test_a_wait_suspends_after_another_operation_was_cancelled_before_it_began(seed):
    group = Concurrent(((Step(FOREVER),), (Spawn(),)), "TaskGroup")
    body = Concurrent(((group,), (Sleep(),)), "return_exceptions")
    in_memory.run_at_some_points(Program((body,), is_async=True, seed=seed))


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_group_of_a_cancellation_and_a_failed_cleanup_is_a_failure(is_strict):
    branches = (Sleep(),), (Finally((Sleep(),), (Step(FOREVER),)),)
    body = (Concurrent(branches, "TaskGroup"),)
    in_memory.run_at_some_points(Program(body, is_async=True, is_strict=is_strict, cancel_at=0))


@pytest.mark.parametrize("wait", [Wait(("never",)), Spawn(("fails",))])
def test_a_branch_that_retries_after_its_own_wait_keeps_the_outer_failure(wait):
    branch = (Try((wait,), ending="RetryLater"),)
    saga = Try((Step(FOREVER),), (Concurrent((branch, (Step(),))),))
    in_memory.run_at_some_points(Program((saga,), is_async=True))
