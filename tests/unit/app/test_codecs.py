"""Encryption and offloading in testing mode, and their formats."""

import asyncio
import subprocess
import sys
import threading
from contextlib import suppress
from typing import get_args

import msgspec
import pytest
from google_crc32c import value as crc32c
from hypothesis import given
from hypothesis import strategies as st
from tests.support.apps.encoded_tasks import (
    EXECUTIONS,
    MARKER,
    NEW_KEY,
    OLD_KEY,
    Declined,
    build,
    decline,
    indexed,
)

from raftq import App, InvalidStep, PayloadTooLarge, TaskFailed, current
from raftq.app.codecs import step_records, texts, threads
from raftq.app.codecs.offloading import DirectoryStore, MemoryStore
from raftq.app.codecs.pipeline import Codecs
from raftq.app.durable.records import notes
from raftq.codecs import Encrypt, Offload, StoreUnavailable, UndecodableValue
from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.wire import encoded, envelope
from raftq.protocol.wire.edited_calls import edited_payload

LARGE = MARKER * 100_000
STORE_METHODS = ("put", "get", "paths", "delete")
KINDS = {
    "encrypted": lambda: [Encrypt([NEW_KEY])],
    "offloaded": lambda: [Offload("unused")],
    "both": lambda: [Offload("unused"), Encrypt([NEW_KEY])],
}


def both(**options):
    return App(codecs=KINDS["both"](), **options)


def objects(app):
    return app._codecs.store._objects


def use_keys(app, *keys):
    """Replace the keys of an App, as a deployment does."""
    app._codecs.encrypt._keys[:] = Encrypt(keys)._keys


def before_store_calls(monkeypatch, callback):
    """Call a function with the name of the method before each use of a store."""

    def wrapped(name, original):
        def method(*arguments):
            callback(name)
            return original(*arguments)

        return method

    for name in STORE_METHODS:
        monkeypatch.setattr(MemoryStore, name, wrapped(name, getattr(MemoryStore, name)))


@pytest.fixture
def outage(monkeypatch):
    """The names of the store's methods that fail."""
    failing = set()

    def check(name):
        if name in failing:
            raise StoreUnavailable("the store is down")

    before_store_calls(monkeypatch, check)
    return failing


# ---------------------------------------------------------------- whole tasks


@pytest.mark.parametrize("execution", EXECUTIONS)
@pytest.mark.parametrize("kind", KINDS)
def test_a_durable_task_gets_back_all_of_its_values(kind, execution):
    app = build(KINDS[kind]())
    repeats, approval = (1_000, "yes") if kind == "encrypted" else (100_000, LARGE)
    with app.testing() as testing:
        job = app.tasks[f"index.{execution}"].enqueue(MARKER, repeats)
        testing.run_pending()
        assert (job.progress(), job.latest("title")) == (MARKER, MARKER)
        assert job.steps().failures[0].error.endswith(f"no credit for {MARKER}")
        job.signal("approve", approval)
        testing.run_pending()
        assert job.result() == indexed(MARKER, repeats, approval)
        assert testing.enqueued(f"index.{execution}")[0].args == (MARKER, repeats)


def test_a_replay_matches_steps_and_children_that_were_recorded_with_another_key():
    app = build([Encrypt([OLD_KEY]), Offload("unused")])
    with app.testing() as testing:
        job = app.tasks["index.thread"].enqueue(MARKER, 100_000)
        testing.run_pending()
        use_keys(app, NEW_KEY, OLD_KEY)
        job.signal("approve", "yes")
        testing.run_pending()
        use_keys(app, NEW_KEY)
        assert job.result() == indexed(MARKER, 100_000, "yes")


def test_small_values_are_unchanged_without_encryption():
    app = build([Offload("unused")])
    with app.testing() as testing, testing.client() as client:
        job = app.tasks["shout"].enqueue("a")
        assert envelope.call_text(client.payload(job.id)) == "shout('a')"
        testing.run_pending()
        assert job.status().result == msgspec.msgpack.encode("Aa")
        assert not objects(app)


def test_a_large_untyped_value_keeps_its_types():
    app = both()

    @app.durable
    def untyped():
        value = current().step("make", lambda: (LARGE, 1))
        return value, type(value).__name__

    with app.testing() as testing:
        job = untyped.enqueue()
        testing.run_pending()
        assert job.result() == ((LARGE, 1), "tuple")


def test_many_values_below_the_threshold_do_not_fill_the_space_for_steps():
    app = both()

    @app.durable
    def pages() -> int:
        run, size = current(), 0
        for number in range(40):
            size += len(run.step(f"page {number}", lambda: "x" * 60_000))
            if number % 10 == 0:
                run.sleep(f"pause {number}", 0)
        return size

    with app.testing() as testing:
        job = pages.enqueue()
        testing.run_pending()
        assert job.result() == 40 * 60_000


def test_bytes_that_look_encoded_are_returned_as_they_are():
    class RawBytes:
        name = "raw"

        def encode(self, value):
            return value

        def decoder(self, _annotation):
            return bytes

    app = App(codecs=[Offload("unused")], serializer=RawBytes())
    lookalike = encoded.PREFIX + b"p" + encoded.PREFIX + b"o" + bytes(56)

    @app.task
    def echo(value: bytes) -> bytes:
        return current().step("step", lambda: value)

    with app.testing() as testing:
        job = echo.enqueue(lookalike)
        testing.run_pending()
        assert job.result() == job.result() == lookalike


def test_async_callers_never_use_the_store_on_their_loop(monkeypatch):
    loops, waits = set(), []
    before_store_calls(monkeypatch, lambda name: loops.add((name, asyncio._get_running_loop())))
    wait = threads.wait_for_future
    monkeypatch.setattr(
        threads, "wait_for_future", lambda x: waits.append(asyncio._get_running_loop()) or wait(x)
    )
    app = build(KINDS["both"]())

    async def use(testing):
        job = await app.tasks["index.async"].aenqueue(MARKER, 100_000)
        await job.asignal("approve", LARGE)
        chain = await (app.tasks["shout"].s(LARGE) | app.tasks["shout"].s()).aenqueue()
        await testing.arun_pending()
        await app.agather([job, chain])
        await job.aerase()

    with app.testing() as testing:
        asyncio.run(use(testing))
    assert (loops, waits) == ({(name, None) for name in STORE_METHODS}, [])


# ---------------------------------------------------------------- failures


@pytest.mark.parametrize("method", ["put", "get"])
@pytest.mark.parametrize("is_async", [False, True])
def test_an_outage_fails_the_attempt_and_never_reaches_a_handler(outage, method, is_async):
    app, handled = both(), []

    def blocking() -> int:
        run = current()
        try:
            text = run.step("load", lambda: LARGE)
            run.sleep("pause", "1s")
        except Exception as error:
            handled.append(error)
        return len(text)

    async def on_loop() -> int:
        run = current()
        try:
            text = await run.astep("load", lambda: LARGE)
            await run.asleep("pause", "1s")
        except Exception as error:
            handled.append(error)
        return len(text)

    task = app.durable(retry_for=ConnectionError)(on_loop if is_async else blocking)
    with app.testing() as testing:
        job = task.enqueue()
        if method == "get":
            testing.run_pending()
            testing.advance("1s")
        outage.add(method)
        assert isinstance(testing.run_one().error, StoreUnavailable)
        with testing.client() as client:  # An operator can read this error without a key.
            assert client.task(job.id).errors == [
                "raftq.codecs.StoreUnavailable: the store is down"
            ]
        outage.clear()
        for _ in range(2):
            testing.run_pending()
            testing.advance("1s")
        assert (job.result(), handled) == (len(LARGE), [])


@pytest.mark.parametrize(
    ("method", "name", "arguments"),
    [
        ("get", "shout", [LARGE]),
        ("put", "shout", [LARGE]),
        ("put", "forward", [LARGE]),
        ("put", "rounds", [LARGE, 1]),
    ],
    ids=["arguments", "result", "follow-up", "again"],
)
def test_an_outage_around_the_function_fails_one_attempt(outage, method, name, arguments):
    app = build(KINDS["both"]())
    with app.testing() as testing:
        job = app.tasks[name].enqueue(*arguments)
        job.signal("more", "")
        outage.add(method)
        assert isinstance(testing.run_one().error, StoreUnavailable)
        outage.clear()
        assert (job.status().failures, len(testing.enqueued())) == (1, 1)
        testing.run_pending()
        assert job.status().state == "done"


def test_a_store_that_hangs_does_not_outlast_the_time_limit(monkeypatch):
    app, is_released = both(), threading.Event()
    has_returned = []
    monkeypatch.setattr(MemoryStore, "put", lambda *_: has_returned.append(is_released.wait(60)))

    @app.task(timeout="50ms", max_attempts=1)
    def stuck() -> None:
        current().step("load", lambda: LARGE)

    with app.testing(realistic=True) as testing:
        job = stuck.enqueue()
        testing.run_pending(fail_fast=False)
        assert not has_returned
        is_released.set()
        with pytest.raises(TaskFailed, match="TimeLimitExceeded"):
            job.result()


def test_an_outage_enqueues_nothing_and_leaves_the_status_readable(outage):
    app = build(KINDS["both"]())
    shout = app.tasks["shout"]
    with app.testing() as testing:
        job = shout.enqueue(LARGE)
        testing.run_pending()
        outage.update({"put", "get"})
        with pytest.raises(StoreUnavailable):
            app.enqueue_many([shout.draft("small"), shout.draft(LARGE)])
        assert testing.run_one() is None
        assert job.status().state == "done"
        with pytest.raises(StoreUnavailable):
            job.result()
        outage.clear()
        assert job.result() == LARGE.upper() + LARGE


@pytest.mark.parametrize(
    ("damage", "message"),
    [("key", "is encrypted with key"), ("missing", "has expired"), ("changed", "was changed")],
)
def test_a_step_that_cannot_be_decoded_is_kept_until_the_cause_is_fixed(damage, message):
    app = build([Encrypt([OLD_KEY]), Offload("unused")])
    with app.testing() as testing, testing.client() as client:
        use_keys(app, NEW_KEY, OLD_KEY)
        job = app.tasks["index.thread"].options(max_attempts=1).enqueue(MARKER, 100_000)
        use_keys(app, OLD_KEY, NEW_KEY)
        testing.run_pending()
        intact = dict(objects(app))
        (path,) = [path for path in intact if path.startswith(str(job.id))]
        if damage == "key":
            use_keys(app, NEW_KEY)
        elif damage == "missing":
            del objects(app)[path]
        else:
            objects(app)[path] = intact[path][:-1]
        job.signal("approve", "yes")
        testing.run_pending(fail_fast=False)
        with pytest.raises(TaskFailed, match=f"UndecodableValue: .*{message}"):
            job.result()
        use_keys(app, NEW_KEY, OLD_KEY)
        objects(app).update(intact)
        client.retry(job.id)
        testing.run_pending()
        assert app.job(job.id).result() == indexed(MARKER, 100_000, "yes")


def test_a_missing_result_of_a_child_matters_only_if_the_task_joins_it():
    app, handled = both(), []

    @app.task
    def child() -> str:
        return LARGE

    @app.durable
    def parent() -> None:
        run = current()
        first, second = run.spawn("children", app.group(child.s(), child.s()))
        run.join("first", [first])
        run.wait_signal("go")
        run.step("reached", lambda: None)
        try:
            run.first("second", second).result()
        except Exception as error:
            handled.append(error)

    with app.testing() as testing:
        job = parent.enqueue()
        testing.run_pending()
        app.job(testing.enqueued("child")[1].id).erase()
        job.signal("go")
        testing.run_pending(fail_fast=False)
        assert "reached" in [step.name for step in job.steps().steps]
        assert ("was erased" in job.status().errors[-1], handled) == (True, [])


def test_a_result_that_the_cluster_did_not_copy_fails_the_attempt_too(outage, monkeypatch):
    monkeypatch.setattr(limits, "CHILD_RESULT_BYTES_MAX", 10)
    app, handled = both(), []

    @app.task
    def child() -> str:
        return LARGE

    @app.durable
    def parent() -> int:
        run = current()
        jobs = run.spawn("children", app.group(child.s()))
        try:
            return len(run.join("all", jobs))
        except Exception as error:
            handled.append(error)
            raise

    with app.testing() as testing:
        job = parent.enqueue()
        for _ in range(2):
            testing.run_one()
        assert job.steps().children[-1].is_result_omitted
        outage.add("get")
        assert isinstance(testing.run_one().error, StoreUnavailable)
        outage.clear()
        testing.run_pending()
        assert (job.result(), handled) == (1, [])


# ---------------------------------------------------------------- limits


def test_the_largest_values_that_encryption_accepts_fit_into_the_cluster():
    app = App(codecs=[Encrypt([NEW_KEY])])
    header_bytes = {"progress": 3, "result": 5, "signal": 3}

    def largest(kind, more=0):
        return bytes(getattr(app._codecs, f"{kind}_bytes_max") - header_bytes[kind] + more)

    @app.task
    def report(more: int) -> bytes:
        current().progress(largest("progress"))
        with pytest.raises(PayloadTooLarge):
            current().progress(largest("progress", 1))
        return largest("result", more)

    with app.testing() as testing:
        fits, exceeds = report.enqueue(0), report.enqueue(1)
        fits.signal("large", largest("signal"))
        with pytest.raises(PayloadTooLarge):
            fits.signal("large", largest("signal", 1))
        testing.run_pending(fail_fast=False)
        assert len(fits.status().result) == limits.RESULT_BYTES_MAX
        assert len(exceeds.status().progress) == limits.PROGRESS_BYTES_MAX
        with pytest.raises(TaskFailed, match="UnstorableResult"):
            exceeds.result()


def test_offloaded_values_have_limits_of_their_own(monkeypatch):
    monkeypatch.setattr("raftq.app.codecs.pipeline.VALUE_BYTES_MAX", 2_000_000)
    monkeypatch.setattr(step_records, "OFFLOADED_BYTES_MAX", 3_000_000)
    app = both()

    @app.durable
    def hoard(text: str) -> None:
        for number in range(3):
            current().step(f"copy {number}", lambda: text)
            current().sleep(f"pause {number}", 0)

    with app.testing() as testing:
        with pytest.raises(PayloadTooLarge, match="2000000"):
            hoard.enqueue(LARGE * 2)
        job = hoard.enqueue(LARGE)
        with pytest.raises(InvalidStep, match=r"'copy 2'.*3000000"):
            testing.run_pending()
        assert len(job.steps().steps) == 4


# ---------------------------------------------------------------- deduplication and leaks


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("text", ["small", LARGE[:100_000]], ids=["small", "large"])
def test_an_id_is_deduplicated_only_for_equal_arguments(kind, text):
    app = build(KINDS[kind]())
    once = app.tasks["shout"].options(id="order-17")
    with app.testing():
        assert [once.enqueue(text).created for _ in range(2)] == [True, False]
        with pytest.raises(Conflict):
            once.enqueue(text + "!")


def test_ids_are_deduplicated_across_a_rotation():
    app = build([Encrypt([OLD_KEY])])

    def enqueue(*numbers):
        drafts = [app.tasks["shout"].options(id=f"id-{n}").draft(str(n)) for n in numbers]
        return [job.created for job in app.enqueue_many(drafts)]

    def publish():
        return app.topic("news", id="news-1").publish("text")

    @app.durable
    def repeat() -> None:
        current().spawn("spawn", app.tasks["shout"].options(id="id-1").draft("1"))
        current().follow_up(app.tasks["shout"].options(id="id-3").draft("3"))

    with app.testing() as testing:
        enqueue(1, 3)
        (copy,) = publish()
        use_keys(app, NEW_KEY, OLD_KEY)
        enqueue(2)
        assert enqueue(1, 2, 3, 4) == [False, False, False, True]
        assert [job.id for job in publish()] == [copy.id]
        job = repeat.enqueue()
        testing.run_pending()
        assert (job.result(), len(testing.enqueued("shout"))) == (None, 4)
        with pytest.raises(Conflict):
            app.tasks["shout"].options(id="id-1").enqueue("other")


def test_equal_values_look_different():
    app = build([Encrypt([NEW_KEY])])
    with app.testing() as testing, testing.client() as client:
        jobs = [app.tasks["shout"].enqueue("yes") for _ in range(2)]
        stored = [client.payload(job.id) for job in jobs]
        plain = app.decode(stored[0])
        assert len({crc32c(payload) for payload in (*stored, plain)}) == 3
        testing.run_pending()
        assert jobs[0].status().result != jobs[1].status().result


def test_the_notes_of_steps_failures_and_waits_are_encrypted():
    """They have digests of arguments and compressed exceptions, which a scan would not find."""
    app = both()

    @app.durable
    def noted() -> None:
        run = current()
        with suppress(Declined):
            run.step("retried", decline, MARKER)
        run.step("retried", str, MARKER)
        with suppress(Declined):
            run.step("caught", decline, MARKER)
        run.sleep("pause", 0)
        with suppress(TimeoutError):
            run.wait_signal("closing", timeout=0, close=True)
        run.wait_signal("never")

    with app.testing() as testing, testing.client() as client:
        job = noted.enqueue()
        testing.run_pending()
        stored = client.steps(job.id)
    records = [*stored.steps, *stored.failures]
    assert [encoded.encoding_of(record.note) for record in records] == ["encrypted"] * 5
    assert MARKER not in repr(stored)


def test_an_older_worker_cannot_read_the_note_of_an_offloaded_step():
    app = build(KINDS["offloaded"]())
    with app.testing() as testing:
        job = app.tasks["index.thread"].enqueue(MARKER, 10_000)
        testing.run_one()
        with pytest.raises(msgspec.DecodeError):
            notes.decode(job.steps().steps[0].note)


def test_the_default_debounce_key_does_not_confirm_a_guess():
    def key(codecs):
        app = build(codecs)
        return app.tasks["debounced"].draft(MARKER)._new_task.options.debounce_key

    assert key([Encrypt([NEW_KEY])]) == key([Encrypt([NEW_KEY, OLD_KEY])])
    assert len({key([]), key([Encrypt([NEW_KEY])]), key([Encrypt([OLD_KEY])])}) == 3


def test_a_schedule_is_stored_again_only_for_a_new_key():
    app = build([Encrypt([OLD_KEY]), Offload("unused", above=0)])
    with app.testing() as testing:
        assert [app.sync_schedules(), app.sync_schedules()] == [["hourly"], []]
        use_keys(app, NEW_KEY, OLD_KEY)
        assert [app.sync_schedules(), app.sync_schedules()] == [["hourly"], []]
        assert not objects(app)
        use_keys(app, NEW_KEY)
        testing.advance("1h")
        assert testing.run_one().result == MARKER


@pytest.mark.parametrize("readable_errors", [False, True])
def test_only_the_class_of_an_error_is_readable_without_the_key(readable_errors):
    app = build([Encrypt([NEW_KEY], readable_errors=readable_errors)])
    with app.testing() as testing, testing.client() as client:
        job = app.tasks["fail"].enqueue(MARKER)
        testing.run_pending(fail_fast=False)
        (stored,) = client.task(job.id).errors
        assert stored.startswith("raftq.worker.DoNotRetry: ")
        assert (MARKER in stored) == readable_errors
        assert [app.decode(stored)] == job.status().errors
        with pytest.raises(TaskFailed, match=f"no credit for {MARKER}") as failed:
            job.result()
        assert "in fail" in failed.value.remote_traceback


def test_the_protocol_explains_what_it_cannot_show():
    app = build(KINDS["both"]())
    with app.testing() as testing, testing.client() as client:
        small, large = (client.payload(app.tasks["shout"].enqueue(x).id) for x in ("a", LARGE))
    assert envelope.call_text(small) == "shout(<encrypted>)"
    assert envelope.why_arguments_hidden(large).startswith("encrypted and offloaded")
    with pytest.raises(InvalidRequest, match="encrypted"):
        edited_payload(small, ["b"], None)


def test_every_command_that_carries_bytes_is_classified():
    """A new one must be encoded in `raftq.app.codecs.client`, or else be added to `exempt`."""
    encoded_by_the_client = (
        "Ack BackgroundAck "
        "Checkpoint EndRuns Enqueue EnqueueParts Publish RecordFailures RecordStep SetSchedule "
        "Signal SignalWithStart StartWaits TimedFailures TimedStep "
        "EndWait KeyedSignal KeyedSignalWithStart OverridingPublish"
    )
    encoded_by_the_task = "Emit Extend"
    # An App never sends these.
    exempt = "EnqueueFollowUps HistoryCall PublishFollowUp RetryTask SetResult SetValue"

    def has_bytes(kind):
        if isinstance(kind, msgspec.inspect.BytesType):
            return kind.max_length != 16
        parts = [field.type for field in getattr(kind, "fields", ())]
        parts += [*getattr(kind, "types", ()), *getattr(kind, "item_types", ())]
        parts += [getattr(kind, name, None) for name in ("item_type", "value_type", "type")]
        return any(has_bytes(part) for part in parts if part is not None)

    found = {x.__name__ for x in get_args(Call) if has_bytes(msgspec.inspect.type_info(x))}
    assert found == {*encoded_by_the_client.split(), *encoded_by_the_task.split(), *exempt.split()}


# ---------------------------------------------------------------- erasing


def test_erasing_a_task_deletes_exactly_its_own_objects(outage):
    app = build(KINDS["offloaded"]())
    with app.testing() as testing:
        erased, kept = (app.tasks["shout"].enqueue(LARGE) for _ in range(2))
        with pytest.raises(Conflict):
            erased.erase()
        testing.run_pending()
        outage.add("delete")
        with pytest.raises(StoreUnavailable):
            erased.erase()
        outage.clear()
        erased.erase()
        assert {path.partition("/")[0] for path in objects(app)} == {str(kept.id)}
        assert kept.result() == LARGE.upper() + LARGE


def test_erasing_a_task_keeps_the_arguments_of_a_topic_with_the_same_id():
    app = build(KINDS["both"]())
    with app.testing() as testing:
        job = app.tasks["shout"].options(id="order-17").enqueue(LARGE)
        testing.run_pending()
        (copy,) = app.topic("news", id="order-17").publish(LARGE)
        job.erase()
        testing.run_pending()
        assert copy.result(0) == LARGE


def test_a_result_cannot_be_erased_while_its_join_waits_for_other_tasks():
    app = both()

    @app.task
    def child() -> str:
        return LARGE

    @app.durable
    def parent() -> int:
        run = current()
        children = run.spawn("children", app.group(child.s(), child.options(delay="1h").s()))
        return len("".join(run.join("both", children)))

    with app.testing() as testing:
        job = parent.enqueue()
        testing.run_pending()
        early = app.job(testing.enqueued("child")[0].id)
        with pytest.raises(Conflict, match="needs its result"):
            early.erase()
        testing.advance("1h")
        testing.run_pending()
        assert job.result(0) == 2 * len(LARGE)
        early.erase()


@pytest.mark.slow
def test_a_joined_result_cannot_be_erased_while_a_replay_needs_it():
    app = build(KINDS["offloaded"]())
    with app.testing() as testing:
        job = app.tasks["index.thread"].enqueue(MARKER, 10_000)
        testing.run_pending()
        testing.advance("30d")
        child = app.job(testing.enqueued("shout")[0].id)
        with pytest.raises(Conflict, match="needs its result"):
            child.erase()
        job.signal("approve", "yes")
        testing.run_pending()
        assert job.result() == indexed(MARKER, 10_000, "yes")
        child.erase()
        assert {path.partition("/")[0] for path in objects(app)} == {str(job.id)}


# ---------------------------------------------------------------- formats

_codecs = Codecs([Encrypt([NEW_KEY])])


def test_stored_formats_stay_readable(tmp_path):
    ciphertext = bytes.fromhex(
        "c1636f6465633a65b0caf13fd44a51c56e29319c1c34581b7aecafaedf8f737eaccb43964c1cdce0"
        "413feaa279c5d27629"
    )
    reference = bytes.fromhex(
        "c1636f6465633a62000102030405060708090a0b0c0d0e0f00000000000000310ca26dfe246e0b7a"
        "1ba6a094e86e9597d8f1b85f83a9c45e905da1bbe0c2c04f"
    )
    file = tmp_path / "00010203-0405-0607-0809-0a0b0c0d0e0f"
    file /= "0ca26dfe246e0b7a1ba6a094e86e9597d8f1b85f83a9c45e905da1bbe0c2c04f"
    file.parent.mkdir()
    file.write_bytes(ciphertext)
    app = App(codecs=[Encrypt([NEW_KEY]), Offload(tmp_path)])
    assert app.decode(ciphertext) == app.decode(reference) == b"value"


def test_a_change_of_any_byte_is_detected():
    stored = _codecs.encode_inline(b"value")
    for at in range(len(encoded.PREFIX), len(stored)):
        for changed in (stored[:at], stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]):
            with pytest.raises(UndecodableValue):
                _codecs.decode(changed)


@given(st.sampled_from(["x", "é", "😀"]), st.integers(0, 4_000), st.integers(1, 300))
def test_an_encrypted_error_fits_and_survives_truncation(character, length, name_length):
    text = f"try 1 of 3: {'E' * name_length}: {character * length}"[:4_000]
    for limit in (limits.STEP_ERROR_CHARACTERS_MAX, limits.ERROR_TEXT_CHARACTERS_MAX):
        stored = texts.encode_error(_codecs, text, limit)
        assert len(stored) <= limit
        assert texts.decode_text(_codecs, stored[:1_000])[:110] == text[:110]
    if len(text.encode()) < 2_500:
        assert texts.decode_text(_codecs, stored) == text
    assert encoded.without_ciphertext(stored).endswith(encoded.TEXT_NOTICE)


def test_an_encrypted_log_keeps_its_end():
    log = "".join(f"line {number}\n" for number in range(5_000))
    stored = texts.encode_log(_codecs, log, limits.ATTEMPT_LOG_BYTES_MAX)
    assert len(stored) <= limits.ATTEMPT_LOG_BYTES_MAX
    assert texts.decode_text(_codecs, stored).endswith(log[-12_000:])


def test_a_directory_reports_its_errors_and_leaves_no_partial_files(tmp_path):
    store = DirectoryStore(str(tmp_path / "new/store"))
    store.put("task/a", b"1")
    (tmp_path / "new/store/task/b").mkdir()
    with pytest.raises(StoreUnavailable, match="cannot write"):
        store.put("task/b", b"2")
    assert sorted(store.paths("task")) == ["task/a", "task/b"]
    assert (store.get("task/a"), store.get("task/c"), store.paths("other")) == (b"1", None, [])


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Encrypt([]), "at least one key"),
        (lambda: Encrypt(f"{NEW_KEY},hunter2"), "key 2"),
        (lambda: Offload(""), "empty"),
        (lambda: Offload("ftp://127.0.0.1/tasks"), "ftp://"),
        (lambda: Offload("directory", abvoe=1), "abvoe"),
        (lambda: App(codecs=[Encrypt(OLD_KEY), Encrypt(NEW_KEY)]), "at most one"),
    ],
)
def test_invalid_settings_are_rejected_without_quoting_a_key(make, message):
    with pytest.raises(InvalidRequest, match=message) as rejected:
        make()
    assert not any(key in str(rejected.value) for key in (OLD_KEY, NEW_KEY, "hunter2"))


@pytest.mark.slow
def test_the_libraries_are_imported_only_when_they_are_used():
    program = (
        "import sys, raftq.codecs; raftq.App(codecs=[raftq.codecs.Offload('s3://bucket')]);"
        "assert not {'obstore', 'cryptography'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_app_without_codecs_records_steps_after_an_encrypted_result_that_it_never_reads():
    app = App()

    @app.task(queue="children")
    def child() -> str: ...

    @app.durable(queue="parents", max_attempts=1)
    def parent() -> int:
        children = current().spawn("children", app.group(child.s(), child.s()))
        with suppress(TimeoutError):
            current().join("results", children, timeout="1m")
        return current().step("after", int, "1")

    with app.testing() as testing, testing.client() as client:
        job = parent.enqueue()
        testing.run_pending(queue="parents")
        (lease,) = client.lease("children", worker="with-a-key")
        client.ack(lease.token, result=Codecs([Encrypt(NEW_KEY)]).encode_inline(b"\xa1x"))
        testing.advance("2m")
        assert testing.run_one(queue="parents").error is None
        assert job.result() == 1
