"""The replay oracle fails whenever one rule of the journal is disabled.

Each mutation has a small program that needs its rule, so that no search is necessary.
"""

import pytest
from tests.support.oracle import in_memory
from tests.support.oracle.examples import EXAMPLES
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.mutations import MUTATIONS
from tests.support.oracle.programs import (
    FOREVER,
    Concurrent,
    Finally,
    Nested,
    Policy,
    Program,
    RetryLoop,
    Sleep,
    Spawn,
    Step,
    Try,
    Wait,
)
from tests.support.state_machine.samples import sample_of

STEP = (Step(),)
FAILURE = (Step(FOREVER),)
CLEANUP = Program((Finally(FAILURE, STEP),))
TRANSLATION = (Try(FAILURE, STEP, ending="raise other from"),)
RETRY_LOOP = Program((RetryLoop(),))
RETRIED_STEP = Program((Step(1, policy=Policy(3)),))
FAILING_GROUP = (Concurrent((FAILURE, (Sleep(),)), "TaskGroup"),)
TIMEOUT = (Step(FOREVER, "TimeoutError"),)
SLEEP = (Sleep(),)
EMITTER = Program(STEP + SLEEP, emits=True)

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
    "escaped_failures_are_not_withdrawn": CLEANUP,
    "the_steps_of_a_skipped_handler_stay_required": Program(
        (Try(FAILURE, STEP, ending="RetryLater"),), is_strict=True
    ),
    "a_translated_failure_does_not_count_as_escaped": Program(TRANSLATION),
    "a_failure_in_a_handler_replaces_the_first_one": Program(
        (Finally(FAILURE, (Wait(("never",)),)),), is_async=True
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
    "operations_do_not_wait_until_idle": Program(
        (Concurrent((FAILURE, (Sleep(),))),), is_async=True, is_strict=True, seed=4
    ),
    "cancelled_operations_are_not_recorded": Program(
        (Finally((Step(1, "TimeoutError"),), STEP),), is_async=True
    ),
    "repeated_calls_get_the_same_record": RETRY_LOOP,
    "cancellations_are_replayed_in_the_order_of_their_timers": Program(
        (Concurrent((TIMEOUT, TIMEOUT), "return_exceptions", uses_order=True), Step(), Sleep()),
        is_async=True,
        seed=1,
    ),
    "a_replay_repeats_its_items": EMITTER,
    "records_overtake_items": EMITTER,
    "outcomes_overtake_items": EMITTER,
    "items_outside_steps_are_never_discarded": EMITTER,
    "only_a_new_run_discards_the_items_of_a_step": Program((RetryLoop(),), emits=True),
    "the_items_of_recorded_steps_are_discarded": EMITTER,
    "a_record_does_not_keep_the_items_of_its_inner_steps": Program(
        (Nested((Try(FAILURE),)), Sleep()), emits=True
    ),
    "markers_discard_the_items_of_earlier_rounds": Program(STEP, emits=True, rounds=2),
    "the_items_of_a_skipped_handler_are_final": Program(
        (Try(FAILURE, STEP, ending="RetryLater"),), emits=True
    ),
    "a_round_drops_unread_signals": Program((Wait(),), has_early_signals=True, rounds=2),
    "rounds_share_their_idempotency_keys": Program(STEP, rounds=2),
    "a_round_drops_the_cancellation_request": Program(SLEEP + STEP, rounds=2, cancel_at=1),
    "a_cancellation_does_not_end_the_current_wait": Program(SLEEP, cancel_at=0),
    "every_wait_receives_the_cancellation": Program((Finally(SLEEP, SLEEP),), cancel_at=0),
    "an_escaped_cancellation_is_a_failure": Program(STEP + SLEEP, cancel_at=0),
    "recorded_values_are_not_decoded": Program(STEP, has_codecs=True),
    "inline_values_are_not_encrypted": Program(STEP, emits=True, has_codecs=True),
    "an_accident_in_a_handler_is_no_escape": EXAMPLES["accident in a handler"],
    "any_error_in_a_handler_ends_a_strict_task": Program(
        (Try(FAILURE, STEP, ending="KeyError"),), is_strict=True
    ),
    "a_strict_task_survives_an_invalid_step": EXAMPLES["caught repeated name"],
    "changed_arguments_are_not_noticed": EXAMPLES["changed argument"],
    "an_enqueue_outside_a_step_is_not_noticed": EXAMPLES["enqueue outside a step"],
    "a_malformed_signal_is_never_skipped": EXAMPLES["corrected signal"],
    "a_malformed_signal_is_skipped_without_a_correction": EXAMPLES["manual retry"],
    "the_signals_of_a_step_have_no_key": EXAMPLES["signals from a step"],
    "the_signals_of_a_step_share_one_key": EXAMPLES["signals from a step"],
    "waits_always_happen_one_at_a_time": EXAMPLES["listener"],
    "a_listener_takes_the_cancellation": EXAMPLES["cancellation next to a listener"],
    "each_suspension_restarts_the_timers": EXAMPLES["timer keeps running"],
    "a_signal_that_has_arrived_is_not_decoded": Program(
        (Sleep(), Wait()), has_early_signals=True, has_codecs=True
    ),
    "a_late_step_is_in_time_in_a_replay": EXAMPLES["soft deadline"],
    "a_delayed_call_counts_only_once_it_is_recorded": EXAMPLES["soft deadline"],
    "asyncio_orders_tasks_by_their_addresses": EXAMPLES["order of done"],
    "operations_continue_during_a_shutdown": Program((Finally(STEP, STEP),)),
}


SAMPLE = list(MUTATIONS)[::6]
DISTINCT_PROGRAMS = list(
    {repr(x): name for name, x in PROGRAMS.items() if x not in EXAMPLES.values()}.values()
)
"""`test_replays.py` runs the examples."""


def test_every_mutation_has_a_program():
    assert set(MUTATIONS) == set(PROGRAMS)


@pytest.mark.slow
@pytest.mark.parametrize("name", DISTINCT_PROGRAMS)
def test_the_oracle_passes_while_every_rule_is_enabled(name):
    in_memory.run_at_every_point(PROGRAMS[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", sample_of(MUTATIONS, SAMPLE))
def test_the_oracle_fails_while_a_rule_is_disabled(name):
    with MUTATIONS[name](), pytest.raises(Violation):
        in_memory.run_at_every_point(PROGRAMS[name])
