"""A durable task whose code changes while it is in progress. The oracle generates more cases."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from tests.support.replays import Calls, Down, retry, run_out

from raftq import App, CancelRequested, InvalidStep, RetryLater, WaitTimeout, current
from raftq.protocol.steps import RELEASE_SIGNAL


class Shop:
    """A task whose body and version a test replaces."""

    def __init__(self, testing):
        self.testing, self.calls, self.body = testing, Calls(), None

        @testing.app.durable(max_attempts=1)
        def fulfil():
            return self.body(current())

        self.task = fulfil

    def deploy(self, body, version=1):
        self.body = partial(self.follow, body) if isinstance(body, str) else body
        self.task.version = version

    def follow(self, script, run):
        """A word is a step, "~x" a sleep, and "p?new:old" a choice by the patch p."""
        for word in script.split():
            patch, _, name = word.rpartition("?")
            if patch:
                name = name.split(":")[not run.patched(patch)]
            if name.startswith("~"):
                run.sleep(name, "1m")
            elif name:
                self.calls.step(run, name)

    def start(self, body, version=1):
        self.deploy(body, version)
        self.job = self.task.enqueue()
        self.testing.run_pending(fail_fast=False)

    def wake(self, body, version=1):
        self.deploy(body, version)
        self.testing.advance("1m")
        return self.testing.run_pending(fail_fast=False)

    def finish(self, body, version=1):
        self.deploy(body, version)
        if self.job.status().state == "dead":
            self.job = retry(self.testing, self.job)
        return run_out(self.testing, self.job), " ".join(self.calls)

    @property
    def needs(self):
        return self.job.steps().wait.needed_code


@pytest.fixture
def shop():
    with App(backoff=0).testing() as testing:
        yield Shop(testing)


@pytest.mark.parametrize(
    ("before", "after", "effects"),
    [
        ("pay ~1 ship", "p?check: pay ~1 ship", "pay ship"),
        ("pay ~1 ship", "pay p?check: ~1 ship", "pay ship"),
        ("pay ~1 ship", "pay ~1 p?check: ship ~2", "pay check ship"),
        ("pay ~1 ship", "p?card:pay ~1 p?fly:ship", "pay ship"),
        ("p?card:pay ~1", "card ~1 ship", "card ship"),
        ("p?:mail ~1", "~1 ship", "ship"),
        ("p?card:pay ~1", "q?check: card ~1 r?ship:", "card ship"),
        ("check card ~1", "p?check: q?card:pay ~1 q?fly:ship", "check card fly"),
    ],
)
def test_patch_applies_unless_the_task_has_passed_it(shop, before, after, effects):
    shop.start(before)
    assert shop.finish(after) == ("done", effects)


@pytest.mark.parametrize(
    ("before", "effects"), [("pay", "pay pay"), ("p?card:pay", "card card"), ("card", "card card")]
)
def test_failed_try_keeps_its_branch(shop, before, effects):
    shop.calls.failures.update(pay=1, card=1)
    shop.start(before)
    assert shop.finish("p?card:pay") == ("done", effects)


@pytest.mark.parametrize(
    ("newer", "version", "needs"),
    [
        ("a p?card:pay", 1, "patch 'p'"),
        ("p?: a p?card:pay", 1, "patch 'p'"),
        ("a card", 2, "version 2"),
    ],
)
def test_older_code_does_not_replace_a_step_that_newer_code_has_tried(shop, newer, version, needs):
    shop.calls.failures.update(card=4)
    shop.start(newer, version)
    for _ in range(3):
        shop.finish(newer, version)
    assert len(shop.job.steps().failures) == 2
    retry(shop.testing, shop.job)
    shop.wake("a pay")
    assert (shop.needs, set(shop.calls)) == (needs, {"a", "card"})


def test_patch_does_not_replace_a_step_that_older_code_has_tried_since(shop):
    shop.calls.failures.update(pay=1)
    shop.start("p?: ~1 p?card:pay")
    shop.wake("~1 pay")
    assert shop.finish("p?: ~1 p?card:pay") == ("done", "pay pay")


@pytest.mark.parametrize("after", ["log p?card:pay", "p?: log p?card:pay"])
def test_step_before_a_failed_try_does_not_change_its_branch(shop, after):
    shop.calls.failures.update(pay=1)
    shop.start("pay")
    assert shop.finish(after, 2) == ("done", "pay log pay")


def test_try_that_the_task_has_caught_keeps_its_branch(shop):
    def body(run):
        with suppress(Down):
            shop.calls.step(run, "pay")
        raise RuntimeError

    shop.calls.failures.update(pay=1)
    shop.start(body)
    assert shop.finish("p?card:pay") == ("done", "pay pay")


@pytest.mark.parametrize(
    ("before", "after"), [("pay ~1", "p?: pay ~1 p?card:\0"), ("p?pay: ~1", "pay ~1 \0")]
)
def test_invalid_call_after_all_records_fails_the_task(shop, before, after):
    shop.start(before)
    assert shop.finish(after) == ("dead", "pay")


def test_late_step_does_not_hide_that_a_task_has_passed_a_patch(shop):
    shop.start("pay ~1")
    assert shop.finish("late p?card:pay ~1 ~2", 2) == ("done", "pay late")


def test_records_that_no_replay_calls_do_not_make_a_patch_false(shop):
    def body(run):
        run.step("outer", lambda: shop.calls.step(run, "inner"))
        try:
            shop.calls.step(run, "ship")
        except Down:
            shop.calls.step(run, "alert")
            raise RetryLater from None
        shop.follow("p?new:old", run)

    shop.calls.failures.update(ship=1)
    shop.start(body)
    assert shop.finish(body) == ("done", "inner ship alert ship new")


@pytest.mark.parametrize(
    ("newer", "version", "needs"), [("p?card:pay ~1", 1, "patch 'p'"), ("card ~1", 2, "version 2")]
)
@pytest.mark.parametrize("older_version", [0, 1])
def test_older_code_leaves_the_task_to_newer_code(
    shop, caplog, newer, version, needs, older_version
):
    shop.start(newer, version)
    for _ in range(3):
        assert [run.attempt for run in shop.wake("pay ~1", older_version)] == [1]
    assert (shop.needs, caplog.messages) == (needs, ["newer_code_needed"])
    assert shop.job.steps().divergence.startswith("on an older worker, ")  # A stored format.
    shop.wake(f"{newer} ~2", version)
    assert (shop.job.steps().divergence, shop.needs, shop.calls) == ("", "", ["card"])


@pytest.mark.parametrize("read", [lambda run: run.step("pay", int), lambda run: {}["pay"]])
def test_error_in_a_replay_of_newer_records_spends_no_attempt(shop, read):
    shop.start("pay ~1", 2)
    shop.wake(read)
    assert shop.needs == "version 2"


def test_older_code_continues_what_it_reproduces_and_fails_normally(shop):
    shop.calls.failures.update(ship=1)
    shop.start("pay ~1", 2)
    assert shop.finish("pay ~1 ship") == ("dead", "pay ship")


EARLY_FLAG = "p?: ~1 p?card:pay ~2 p?fly:ship"


@pytest.mark.parametrize(("between", "effects"), [("pay", "pay ship"), ("card", "card fly")])
def test_patch_follows_the_branch_that_code_without_it_has_taken(shop, between, effects):
    shop.start(EARLY_FLAG)
    shop.wake(f"~1 {between} ~2")
    shop.wake("p?: ~1 mistake")
    assert shop.job.status().state == "dead"
    assert shop.finish(EARLY_FLAG) == ("done", effects)


def test_trials_find_the_branches_of_several_deleted_patches(shop):
    patched = "p?a:b ~1 q?c:d r?e:f ~2 p?g:h"
    shop.start(patched)
    shop.wake("a ~1 c e ~2 g")
    assert shop.finish(patched) == ("done", "a c e g")


def test_older_code_leaves_a_task_whose_patch_has_only_reordered_steps(shop):
    shop.start("p?: x p?b:a p?a:b ~1")
    shop.wake("x a b ~1")
    assert shop.needs == "patch 'p'"


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_older_code_leaves_a_task_whose_patch_handles_an_exception(shop, is_cancelled):
    def body(handler, run):
        try:
            run.wait_signal("paid", timeout="1m")
        except WaitTimeout, CancelRequested:
            shop.follow(handler, run)
            raise

    shop.start(partial(body, "p?refund: p?~1:"))
    if is_cancelled:
        shop.job.cancel(grace="1h")
    shop.wake(shop.body)
    shop.wake(partial(body, ""))
    assert shop.needs == "patch 'p'"


def test_task_does_not_return_past_the_failed_step_of_another_branch(shop):
    shop.calls.failures.update(mail=1)
    shop.start("a mail")
    assert shop.finish("a p?mail:") == ("done", "a mail mail")


def test_abandoned_try_is_reported_and_does_not_affect_a_later_patch(shop):
    shop.calls.failures.update(x=1)
    shop.start("p?a: x")
    shop.deploy("p?a: y q?new:old")
    assert [x.kind for x in shop.testing.app.replay(shop.job, notices=True)] == ["replaces_try"]
    assert shop.finish(shop.body) == ("done", "a x y new")


def test_late_step_that_fails_does_not_change_the_branch_of_an_older_try(shop):
    shop.calls.failures.update(pay=1, log=1)
    shop.start("pay")
    shop.finish("log p?card:pay", 2)
    assert shop.finish(shop.body, 2) == ("done", "pay log log pay")


def test_higher_version_stops_if_older_code_may_have_taken_the_other_branch(shop):
    shop.start(EARLY_FLAG)
    shop.wake("~1 pay ~2")
    assert shop.finish(EARLY_FLAG, 2) == ("dead", "pay")


def test_released_task_stays_on_the_old_branch(shop):
    newer = "p?check: ~1 p?fly:ship ~2"
    shop.start(newer)
    shop.wake("~1 ship ~2")
    shop.job.signal(RELEASE_SIGNAL)
    shop.wake(shop.body)
    assert shop.finish(newer) == ("done", "check ship")


def test_trial_by_an_older_worker_does_not_fail_a_newer_one(shop):
    newer = "p?card:pay ~1 q?check: ~2"
    shop.start("pay ~1")
    shop.wake(newer)
    shop.deploy("p?card:pay ~1 ~2")
    shop.testing.advance("1m")
    shop.testing.run_one()
    assert shop.finish(newer) == ("done", "pay check")


def test_task_waits_for_an_old_branch_that_was_deleted_too_early(shop):
    shop.start("~1")
    shop.wake(EARLY_FLAG)
    shop.wake("~1 card ~2 fly")
    assert shop.needs == "the old branch of patch 'p'"


def test_other_branch_is_not_tried_over_unchecked_records(shop):
    def body(run):
        shop.follow("card", run) if run.patched("p") else run.step("pay", int)

    shop.start("pay ~1")
    assert shop.finish(body, 2) == ("dead", "pay")


def test_lower_version_never_passes_an_unknown_patch(shop):
    shop.start(EARLY_FLAG, 2)
    shop.wake("~1 pay ~2")
    assert shop.finish(EARLY_FLAG, 2) == ("done", "card fly")


@pytest.mark.parametrize(("newer", "version"), [("p?check: pay ~1", 1), ("check pay ~1", 2)])
def test_release_lets_older_code_continue(shop, newer, version):
    shop.start(newer, version)
    shop.wake("pay ~1 ship")
    shop.job.signal(RELEASE_SIGNAL)
    assert shop.finish("pay ~1 ship") == ("done", "check pay ship")


def test_release_does_not_cover_later_records(shop):
    shop.start("check ~1", 2)
    shop.wake("~1")
    shop.job.signal(RELEASE_SIGNAL)
    shop.wake("check ~1 card ~2", 2)
    shop.wake("~1 pay ~2")
    assert shop.needs == "version 2"


def paying(shop, name, formerly=None, keys=None, max_attempts=3):
    def pay():
        if keys is not None:
            keys.add(current().idempotency_key)
        shop.calls.do("pay")

    def body(run):
        run.options(formerly=formerly, max_attempts=max_attempts).step(name, pay)
        run.sleep("pause", "1m")

    return body


NAMES = [("a", None), ("b", "a"), ("c", "a")]


@pytest.mark.parametrize("before", NAMES)
@pytest.mark.parametrize("after", NAMES)
@pytest.mark.parametrize("failures", [0, 1])
def test_renamed_step_keeps_its_record_and_key(shop, before, after, failures):
    keys = set()
    shop.calls.failures.update(pay=failures)
    shop.start(paying(shop, *before, keys))
    assert shop.finish(paying(shop, *after, keys))[0] == "done"
    assert (len(shop.calls), len(keys)) == (1 + failures, 1)


@pytest.mark.parametrize(("before", "after"), [(None, "a"), ("a", None), ("a", "a")])
def test_failed_step_keeps_its_key_when_its_former_name_comes_or_goes(shop, before, after):
    keys = set()
    shop.calls.failures.update(pay=2)
    shop.start(paying(shop, "b", before, keys, None))
    shop.finish(paying(shop, "b", after, keys, None))
    assert (shop.finish(shop.body), len(keys)) == (("done", "pay pay pay"), 1)


def test_former_name_cannot_be_used_again(shop):
    shop.start(lambda run: (run.options(formerly="a").step("b", int), shop.calls.step(run, "a")))
    assert "would share" in shop.job.status().errors[-1] and not shop.calls


CALLS = {
    "method": lambda calls, run, name: run.step(name, calls.do, "pay"),
    "partial": lambda calls, run, name: run.step(name, partial(calls.do, "pay")),
    "lambda": lambda calls, run, name: run.step(name, lambda: calls.do("pay")),
}


@pytest.mark.parametrize("kind", CALLS)
def test_higher_version_stops_at_a_renamed_step_but_not_at_inserted_ones(shop, kind):
    def body(name, run):
        if name == "b":
            run.step("one", lambda: shop.calls.do("one"))
            run.step("two", partial(shop.calls.do, "two"))
        CALLS[kind](shop.calls, run, name)
        run.sleep("pause", "1m")

    shop.start(partial(body, "a"))
    assert shop.finish(partial(body, "b"), 2) == ("dead", "pay one two")
    assert "formerly" in shop.job.status().errors[-1]


@pytest.mark.parametrize(
    "call", [lambda x: [lambda: x], lambda x: [lambda x=x: x], lambda x: [len, {"to": x}]]
)
def test_higher_version_distinguishes_steps_by_what_they_capture(shop, call):
    def body(names, run):
        for name in names:
            run.step(name, *call(name))
        run.sleep("pause", "1m")

    shop.start(partial(body, "b"))
    assert shop.finish(partial(body, "ab"), 2)[0] == "done"


@pytest.mark.parametrize(
    ("before", "after", "state"),
    [("ab~", "b~c", "done"), ("a~", "~c", "dead"), ("ab~", "ac~", "dead")],
)
def test_higher_version_may_remove_one_of_several_equal_calls(shop, before, after, state):
    def body(names, run):
        for name in names:
            run.sleep(name, "1m") if name == "~" else run.step(name, int)

    shop.start(partial(body, before))
    assert shop.finish(partial(body, after), 2)[0] == state


def test_higher_version_stops_at_a_renamed_spawn(shop):
    @shop.testing.app.task
    def child():
        shop.calls.do("child")

    shop.start(lambda run: (run.spawn("a", child.s()), run.sleep("pause", "1m")))
    child = App().task(child.function, queue="moved")
    assert shop.finish(lambda run: run.spawn("b", child.s()), 2) == ("dead", "child")


@pytest.mark.parametrize(
    ("after", "warns"),
    [("new a b ~1", False), ("b ~1 new", False), ("b a ~1 new", False), ("new b ~1", True)],
)
def test_higher_version_warns_of_a_late_step_with_a_skipped_one(shop, caplog, after, warns):
    shop.start("a b ~1")
    assert shop.finish(after, 2) == ("done", "a b new")
    assert caplog.messages == ["steps_replaced"] * warns


@pytest.mark.parametrize(
    ("body", "version", "text"),
    [
        (lambda run: run.patched("p"), 0, "@app.durable"),
        (lambda run: run.step("a", run.patched, "p"), 1, "inside step"),
        (lambda run: run.patched(2), 1, "invalid patch name"),
        (lambda run: run.patched("p" * 101), 1, "100 characters"),
        (lambda run: [run.patched(f"item {n}") for n in range(400)], 1, "delete old patches"),
        (lambda run: run.options(formerly=["a"]), 1, "invalid step name"),
    ],
)
def test_invalid_declaration_is_rejected(shop, body, version, text):
    shop.deploy(body, version)
    shop.task.enqueue()
    with pytest.raises(InvalidStep, match=text):
        shop.testing.run_pending()


WAITS = {
    "generated": lambda run, *names: run.wait_signal(*names, timeout="1h"),
    "named": lambda run, *names: run.wait_signal(*names, timeout="1h", step="decision"),
    "first": lambda run, *names: run.first("decision", *names, timeout="1h"),
}


def deciding(kind, *names):
    def body(run):
        seen = [WAITS[kind](run, *names).name]
        with suppress(WaitTimeout):
            seen.append(run.wait_signal("yes", "no", timeout="1m", step="rest").name)
        return seen

    return body


@pytest.mark.parametrize("kind", WAITS)
@pytest.mark.parametrize("signals", [["no", "yes"], ["yes", "no"], ["no"]])
def test_waiting_task_receives_added_signals_in_order(shop, kind, signals):
    shop.start(deciding(kind, "yes"))
    for name in signals:
        shop.job.signal(name)
        shop.testing.advance("1s")
    shop.finish(deciding(kind, "yes", "no"))
    assert shop.job.result() == signals


@pytest.mark.parametrize("kind", WAITS)
def test_older_code_leaves_a_task_whose_signal_it_lacks(shop, kind):
    shop.start(deciding(kind, "yes", "no"))
    shop.job.signal("no")
    shop.wake(deciding(kind, "yes"))
    assert shop.needs == "signal 'no'"


@pytest.mark.parametrize("timeout", ["7d", None])
def test_ending_a_wait_by_hand_delivers_an_added_signal(shop, timeout):
    shop.start(lambda run: run.wait_signal("yes", timeout=timeout).name)
    shop.job.signal("no")
    with shop.testing.client() as client:
        client.edit(shop.job.id, delay=0)
    shop.wake(lambda run: run.wait_signal("yes", "no", timeout=timeout).name)
    assert shop.job.result() == "no"


def test_older_code_does_not_take_the_record_of_a_later_wait(shop):
    def body(names, run):
        return [run.wait_signal(*names).value, run.wait_signal("yes").value]

    shop.start(partial(body, ["yes", "no"]))
    shop.job.signal("yes", 1)
    shop.testing.run_pending()
    shop.job.signal("yes", 2)
    shop.finish(partial(body, ["yes"]))
    assert shop.job.result() == [1, 2]


def test_added_signal_name_keeps_the_winner_of_a_race(shop, caplog):
    names = ["yes"]

    @shop.testing.app.durable
    async def race():
        waits = [current().await_signal(*names), current().await_signal("other")]
        return [(await wait).name for wait in asyncio.as_completed(waits)]

    job = race.enqueue()
    job.signal("yes")
    shop.testing.run_pending()
    names.append("no")
    job.signal("other")
    shop.testing.run_pending()
    assert (job.result(), caplog.messages) == (["yes", "other"], [])
