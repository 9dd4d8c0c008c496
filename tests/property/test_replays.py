"""Generated durable tasks behave like one uninterrupted run, whatever fault happens wherever."""

from hypothesis import given, settings
from tests.support.oracle import in_memory, strategies


@settings(max_examples=8 * settings().max_examples)
@given(strategies.programs())
def test_programs_match_the_interpreter_under_many_faults(program):
    in_memory.run_at_some_points(program)


@settings(max_examples=settings().max_examples // 2)
@given(strategies.programs())
def test_programs_match_the_interpreter_with_each_fault_at_each_point(program):
    in_memory.run_at_every_point(program)
