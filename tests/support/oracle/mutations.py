"""Ways to disable one replay rule, each of which the oracle must notice.

A mutation replaces one function of the journal, the feed, the codecs or the state machine.
"""

import itertools
from unittest.mock import patch

from msgspec import structs

from raftq import current
from raftq.app.codecs.pipeline import Codecs
from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.ending import final_stops
from raftq.app.durable.failures import causes, exception_records, verdict
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.feeds import writer
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.feeds.writer import FeedWriter
from raftq.app.durable.mistakes import mutated_arguments, repeated_enqueues
from raftq.app.durable.operations.interruptions import Interruptions
from raftq.app.durable.operations.performer import Performer
from raftq.app.durable.operations.signal_values import SignalValues
from raftq.app.durable.operations.step_retries import StepRetries
from raftq.app.durable.operations.steps import Steps
from raftq.app.durable.operations.suspender import Suspender
from raftq.app.durable.ordering import asyncio_order
from raftq.app.durable.ordering.cancellations import DeferredCancellations
from raftq.app.durable.ordering.idle_detector import IdleDetector
from raftq.app.durable.ordering.stalls import Stalls
from raftq.app.durable.ordering.tickets import Turn
from raftq.app.durable.ordering.turns import Turns
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.reader import StepReader
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.run.state import RunState
from raftq.app.jobs import job
from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.app.testing.call import InlineControl
from raftq.core.commands import lifecycle, open_waits, waits
from raftq.core.commands.durable_rules import NO_STEPS


def _replacing(owner, name):
    """Return a decorator for a replacement, which receives the original function first."""

    def mutate(replacement):
        def apply():
            original = getattr(owner, name)
            return patch.object(owner, name, lambda *a, **k: replacement(original, *a, **k))

        MUTATIONS[replacement.__name__] = apply
        return replacement

    return mutate


MUTATIONS = {}
"""By name, a function that returns the context in which a rule is disabled."""
_numbers = itertools.count()

# ---------------------------------------------------------------- failures


@_replacing(Performer, "_send_outbox_and_caught_failures")
async def failures_are_not_recorded_before_a_step(_original, *_args):
    pass


@_replacing(StepRecorder, "flush")
async def failures_are_not_recorded_before_a_wait(original, recorder, driver, held, *args):
    is_step = any(operation.wait is None for operation in current()._journal.calls.open_operations)
    return await original(recorder, driver, held if is_step else [], *args)


@_replacing(Failures, "held_before")
def failed_tries_are_not_recorded_with_the_value(original, failures, operation):
    return [x for x in original(failures, operation) if x.stored.name != operation.name]


@_replacing(exception_records, "record_of")
def only_the_class_of_an_exception_is_recorded(original, error, only_class=False):
    return original(error, only_class=True)


@_replacing(verdict, "decide")
def strict_tasks_retry_a_handled_failure(original, *args, is_strict):
    return original(*args, is_strict=False)


@_replacing(verdict, "decide")
def other_tasks_do_not_retry_a_handled_failure(original, *args, is_strict):
    return original(*args, is_strict=True)


@_replacing(RecordOutbox, "withdraw")
def escaped_failures_are_not_withdrawn(_original, *_args, **_kwargs):
    pass


@_replacing(RecordOutbox, "withdraw")
def the_steps_of_a_skipped_handler_stay_required(original, outbox, stored, has_dependents):
    original(outbox, stored, has_dependents=False)


@_replacing(causes, "_cause_or_context_of")
def a_translated_failure_does_not_count_as_escaped(_original, _error, _context):
    return None


@_replacing(causes, "_cause_or_context_of")
def a_failure_in_a_handler_replaces_the_first_one(_original, error, _context):
    return error.__cause__ or error.__context__


@_replacing(verdict, "_with_resulting_failures")
def cancellations_outlive_the_failure_that_caused_them(_original, repeated, _received):
    return list(repeated)


@_replacing(causes, "_cause_or_context_of")
def an_accident_in_a_handler_is_no_escape(original, error, *args):
    return None if isinstance(error, KeyError) else original(error, *args)


@_replacing(verdict, "_is_raised_from")
def any_error_in_a_handler_ends_a_strict_task(_original, *_args):
    return True


# ---------------------------------------------------------------- mistakes


@_replacing(RunState, "mark_fatal_or_warn")
def a_strict_task_survives_an_invalid_step(_original, _state, _error):
    pass


@_replacing(mutated_arguments, "watch")
def changed_arguments_are_not_noticed(_original, *_args):
    return lambda: None


@_replacing(repeated_enqueues, "warn_if_outside_step")
def an_enqueue_outside_a_step_is_not_noticed(_original, *_args, **_kwargs):
    pass


# ---------------------------------------------------------------- signals and open waits


@_replacing(SignalValues, "prepare_retry_of_malformed_signals")
def a_malformed_signal_is_never_skipped(_original, *_args):
    pass


@_replacing(SignalValues, "_has_valid_unread_signal")
async def a_malformed_signal_is_skipped_without_a_correction(_original, *_args):
    return True


@_replacing(job, "with_key")
def the_signals_of_a_step_have_no_key(_original, send, *_args):
    return lambda client: send(client, None)


@_replacing(job, "with_key")
def the_signals_of_a_step_share_one_key(original, send, _key, *args):
    return original(send, current().idempotency_key, *args)


@_replacing(Suspender, "_request_for_all_waits")
def waits_always_happen_one_at_a_time(_original, *_args):
    return None


@_replacing(Suspender, "_request_for_all_waits")
def a_listener_takes_the_cancellation(original, *args):
    item = original(*args)
    return item and structs.replace(item, name=item.waits[0].name)


@_replacing(open_waits, "started")
def each_suspension_restarts_the_timers(original, table, _known, open_now):
    return original(table, NO_STEPS, open_now)


@_replacing(StepReader, "decode_step")
async def a_signal_that_has_arrived_is_not_decoded(_original, _reader, _driver, step):
    return step


# ---------------------------------------------------------------- retries of a step


@_replacing(RecordOutbox, "add_record")
def tries_are_not_counted(_original, _outbox, _stored):
    pass


@_replacing(StepRetries, "suspend_if_step_gets_another_try")
async def the_last_try_is_not_final(original, retries, driver, step, *args):
    await original(retries, driver, step, *args)
    step.note.is_last_try = False


# ---------------------------------------------------------------- children and keys


@_replacing(spawn_digests, "match_all_jobs")
def children_are_matched_by_position(_original, planned, _recorded):
    return range(len(planned))


@_replacing(Steps, "idempotency_key")
def each_run_has_its_own_idempotency_keys(original, steps, step):
    return original(steps, structs.replace(step, name=f"{step.name} {step.token}"))


# ---------------------------------------------------------------- concurrency


@_replacing(StepDriver, "wait_to_return")
async def outcomes_return_in_any_order(_original, _driver, operation, position):
    operation.position = position


@_replacing(Turns, "wait")
async def new_operations_do_not_wait_for_the_replay(original, turns, operation, turn):
    if turn is not Turn.BEGIN:
        await original(turns, operation, turn)


@_replacing(IdleDetector, "check")
def operations_do_not_wait_until_idle(_original, _detector):
    return True


@_replacing(Interruptions, "end_run_or_keep_as_failure")
def cancelled_operations_are_not_recorded(original, interruptions, *args):
    if interruptions._attempt.is_lost_or_stopping:
        original(interruptions, *args)


@_replacing(DeferredCancellations, "_would_change_recorded_order")
def cancellations_are_replayed_in_the_order_of_their_timers(_original, *_args):
    return False


@_replacing(Stalls, "_seconds_until_call_is_overdue")
def a_late_step_is_in_time_in_a_replay(_original, _stalls, _call):
    return 0.0


@_replacing(Stalls, "store_preceding_open_call_in_note")
def a_delayed_call_counts_only_once_it_is_recorded(_original, _stalls, _operation):
    pass


@_replacing(asyncio_order, "_turns_outside_steps")
def asyncio_orders_tasks_by_their_addresses(_original):
    return None


@_replacing(ReplayCursor, "consume_records")
def repeated_calls_get_the_same_record(_original, _cursor, _name):
    pass


# ---------------------------------------------------------------- the feed


@_replacing(FeedWriter, "withhold_item")
def a_replay_repeats_its_items(_original, feed, name, value):
    feed.add(name, value, None, 0)


@_replacing(RunFeed, "flush")
async def records_overtake_items(_original, _feed, _driver):
    pass


@_replacing(FeedBuffer, "flush")
async def outcomes_overtake_items(original, buffer, client):
    if not buffer.is_closed:
        await original(buffer, client)


@_replacing(FeedWriter, "_add_discard_marker")
def items_outside_steps_are_never_discarded(original, feed, step, first, keys):
    if step is not None:
        original(feed, step, first, keys)


@_replacing(FeedWriter, "discard_step")
def only_a_new_run_discards_the_items_of_a_step(original, feed, name):
    if not feed.rate_limit_deadline:  # The run has not emitted yet.
        original(feed, name)


@_replacing(LoadedRecords, "finished_names")
def the_items_of_recorded_steps_are_discarded(_original, _records):
    return set()


@_replacing(writer, "_digest")
def a_record_does_not_keep_the_items_of_its_inner_steps(_original, _step):
    return str(next(_numbers))


@_replacing(FeedWriter, "_add_discard_marker")
def markers_discard_the_items_of_earlier_rounds(original, feed, step, _first, keys):
    original(feed, step, 1, keys)


@_replacing(LoadedRecords, "last_surely_repeated_call")
def the_items_of_a_skipped_handler_are_final(_original, records):
    numbered = [record for record in records.outcomes if record.note.call_number]
    return max(numbered, key=lambda record: record.note.call_number, default=None)


# ---------------------------------------------------------------- rounds and cancellation


@_replacing(lifecycle, "_next_round")
def a_round_drops_unread_signals(original, old, payload):
    return structs.replace(original(old, payload), signals=())


@_replacing(Steps, "idempotency_key")
def rounds_share_their_idempotency_keys(_original, _steps, step):
    return step.name


@_replacing(lifecycle, "_next_round")
def a_round_drops_the_cancellation_request(original, old, payload):
    new = original(old, payload)
    new.lifecycle.cancellation = None
    return new


@_replacing(waits, "wake_for_cancellation")
def a_cancellation_does_not_end_the_current_wait(_original, _table, _task):
    pass


@_replacing(waits, "_end_wait_if_satisfied")
def every_wait_receives_the_cancellation(original, table, task, durable):
    if durable.cancellation is not None:
        durable.cancellation.is_delivered = False
    original(table, task, durable)


@_replacing(final_stops, "_is_cancel_request")
def an_escaped_cancellation_is_a_failure(_original, _error):
    return False


# ---------------------------------------------------------------- codecs


@_replacing(StepCodec, "_decode_steps")
async def recorded_values_are_not_decoded(original, codec, recorded, may_block):
    decoded = await original(codec, recorded, may_block=may_block)
    return [structs.replace(x, value=y.value) for x, y in zip(decoded, recorded, strict=True)]


@_replacing(Codecs, "encode_inline")
def inline_values_are_not_encrypted(_original, _codecs, plain):
    return plain


# ---------------------------------------------------------------- interruption


def _ignoring_shutdown():
    """Hide the flag from the journal, which reads it in several places."""
    never_set = property(lambda _control: False, lambda _control, _value: None)
    return patch.object(InlineControl, "is_unwanted", never_set, create=True)


MUTATIONS["operations_continue_during_a_shutdown"] = _ignoring_shutdown
