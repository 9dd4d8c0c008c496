"""Generated durable tasks behave like one uninterrupted run, whatever fault happens wherever."""

import pytest
from tests.support.oracle import in_memory, strategies
from tests.support.oracle.examples import EXAMPLES
from tests.support.oracle.faults import NoFaults
from tests.support.oracle.history import Started
from tests.support.oracle.programs import (
    FOREVER,
    Concurrent,
    Finally,
    Nested,
    Program,
    Sleep,
    Spawn,
    Step,
    Try,
    Wait,
)
from tests.support.state_machine.samples import given_sample


@pytest.mark.parametrize("name", EXAMPLES)
def test_examples_match_the_interpreter_with_each_fault_at_each_point(name):
    in_memory.run_at_every_point(EXAMPLES[name])


def test_signals_that_have_arrived_are_received_without_a_replay():
    program = Program((Sleep(), Wait(), Wait()), has_early_signals=True)
    events = in_memory.run(program, NoFaults()).events
    assert sum(isinstance(event, Started) for event in events) == 2
    in_memory.run_at_every_point(program)


@pytest.mark.slow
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


def test_a_failed_handler_keeps_the_failures_inside_the_handled_step():
    saga = Try((Nested((Step(FOREVER),)),), (Step(2),), ending="raise other")
    in_memory.run_at_some_points(Program((saga,), is_strict=True))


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
