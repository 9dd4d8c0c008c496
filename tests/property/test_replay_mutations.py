"""The replay oracle fails whenever one rule of the journal is disabled.

Each mutation has a small program that needs its rule, so that no search is necessary.
"""

import pytest
from tests.support.oracle import in_memory
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.mutations import MUTATIONS
from tests.support.oracle.programs import (
    FOREVER,
    Concurrent,
    Finally,
    Policy,
    Program,
    RetryLoop,
    Sleep,
    Spawn,
    Step,
    Try,
)

STEP = (Step(),)
FAILURE = (Step(FOREVER),)
CLEANUP = Program((Finally(FAILURE, STEP),))
TRANSLATION = (Try(FAILURE, STEP, ending="raise other from"),)
RETRY_LOOP = Program((RetryLoop(),))
RETRIED_STEP = Program((Step(1, policy=Policy(3)),))
FAILING_GROUP = (Concurrent((FAILURE, (Sleep(),)), "TaskGroup"),)

PROGRAMS = {
    "failures_are_not_recorded_before_a_step": Program((Try(FAILURE, STEP),)),
    "failures_are_not_recorded_before_a_wait": Program(
        (Concurrent(((Sleep(),), (Step(FOREVER, policy=Policy(1)),)), "return_exceptions"),),
        is_async=True,
    ),
    "failed_tries_are_not_recorded_with_the_value": RETRY_LOOP,
    "only_the_class_of_an_exception_is_recorded": RETRY_LOOP,
    "strict_tasks_retry_a_handled_failure": Program(TRANSLATION, is_strict=True),
    "other_tasks_do_not_retry_a_handled_failure": CLEANUP,
    "escaped_failures_are_not_forgotten": CLEANUP,
    "the_steps_of_a_skipped_handler_stay_binding": Program(
        (Try(FAILURE, STEP, ending="RetryLater"),), is_strict=True
    ),
    "a_translated_failure_does_not_count_as_escaped": Program(TRANSLATION),
    "a_failure_in_a_handler_replaces_the_first_one": Program(
        (Finally((Step(1),), (Step(FOREVER, "TimeoutError"),)),), is_async=True
    ),
    "cancellations_outlive_the_failure_that_caused_them": Program(
        (Try(FAILING_GROUP, STEP, ending="RetryLater"),), is_async=True, is_strict=True
    ),
    "tries_are_not_counted": RETRIED_STEP,
    "the_last_try_is_not_final": RETRIED_STEP,
    "children_are_matched_by_position": Program((Spawn(("succeeds",) * 3, is_unordered=True),)),
    "each_run_has_its_own_idempotency_keys": Program(STEP),
    "outcomes_return_in_any_order": Program(
        (Concurrent(((Step(FOREVER, "TimeoutError"),), STEP), "return_exceptions"), Step()),
        is_async=True,
    ),
    "new_operations_do_not_wait_for_the_replay": Program(
        (Concurrent((STEP, STEP)),), is_async=True, is_strict=True, seed=163
    ),
    "operations_do_not_wait_for_rest": Program(
        (Concurrent((FAILURE, (Sleep(),))),), is_async=True, is_strict=True, seed=4
    ),
    "cancelled_operations_are_not_recorded": Program(
        (Finally((Step(1, "TimeoutError"),), STEP),), is_async=True
    ),
    "repeated_calls_get_the_same_record": RETRY_LOOP,
    "operations_continue_during_a_shutdown": Program((Finally(STEP, STEP),)),
}


@pytest.mark.parametrize("name", MUTATIONS)
def test_the_oracle_fails_only_while_a_rule_is_disabled(name):
    in_memory.run_at_every_point(PROGRAMS[name])
    with MUTATIONS[name](), pytest.raises(Violation):
        in_memory.run_at_every_point(PROGRAMS[name])
