"""A durable task waits for a limited time if a worker lacks a class of a recorded exception."""

import sys
import time
from contextlib import ExitStack, contextmanager
from types import ModuleType, SimpleNamespace
from unittest.mock import patch

import pytest
from tests.support.replays import retry, run_out

from raftq import App, current
from raftq.app.durable.code_changes import missing_classes
from raftq.app.durable.failures.exceptions import loaded_classes

UNREAD_SECONDS = 3_600
SOURCE = """
import enum
class Declined(Exception): ...
class Reason(enum.Enum):
    STOLEN = 1
class Reply:
    def text(self): return "no"
def caused():
    error = Exception()
    error.__cause__ = Declined()
    return error
"""
PARTS = {
    "exception": ("Declined()", "Declined", id),
    "member": ("ExceptionGroup('', [Declined()])", "Declined", id),
    "cause": ("caused()", "Declined", lambda error: error.__cause__),
    "enum": ("Exception(Reason.STOLEN)", "Reason", lambda error: error.args[0].name),
    "key": ("Exception({Reason.STOLEN: 1})", "Reason", lambda error: len(error.args[0])),
    "object": ("Exception(Reply())", "Reply", lambda error: error.args[0].text()),
}


class Rollout:
    """A task that handles a failure, and then sleeps twice."""

    def __init__(self, stack):
        self._stack = stack
        self.app = App()
        self.cards = ModuleType("cards")
        exec(SOURCE, vars(self.cards))
        self.now = time.time()
        self.charges = 0

    def start(self, raised="Declined()", read=id, declare=App.durable):
        def charge():
            self.charges += 1
            if self.charges == 1:
                raise eval(raised, vars(self.cards))

        @declare(self.app, max_attempts=1)
        def collect():
            run = current()
            run._journal.attempt.class_wait_seconds_max = UNREAD_SECONDS  # As on a worker.
            try:
                run.step("charge", charge)
            except Exception as error:
                run.sleep("first", "1m")
                read(error)
                run.sleep("second", "1m")

        self.testing = self._stack.enter_context(self.app.testing())
        self.job = collect.enqueue()
        self.run_after(0)

    @contextmanager
    def without(self, name):
        hidden = patch(
            "raftq.app.durable.failures.exceptions.loaded_classes._classes_with_same_qualname",
            return_value=[],
        )
        with hidden, patch.object(self.cards, name, None):
            yield

    def run_after(self, seconds):
        self.now += seconds
        self.testing.advance(seconds)
        self.testing.run_pending(fail_fast=False)
        wait = self.job.steps().wait
        return (wait.needed_code or wait.name) if wait else self.job.status().state


@pytest.fixture
def rollout(monkeypatch):
    with ExitStack() as stack:
        rollout = Rollout(stack)
        monkeypatch.setitem(sys.modules, "cards", rollout.cards)
        monkeypatch.setattr(missing_classes, "time", SimpleNamespace(time=lambda: rollout.now))
        yield rollout


def test_a_worker_logs_a_missing_class_and_a_check_only_returns_it(rollout, caplog):
    raised, name, read = next(iter(PARTS.values()))
    rollout.start(raised, read)
    with rollout.without(name):
        assert [finding.kind for finding in rollout.app.replay(rollout.job)] == ["needs_code"]
        assert "newer_code_needed" not in caplog.messages
        rollout.run_after(61)
    assert "newer_code_needed" in caplog.messages


@pytest.mark.parametrize("part", PARTS)
def test_task_waits_for_the_class_of_any_part_and_uses_no_attempt(rollout, part):
    raised, name, read = PARTS[part]
    rollout.start(raised, read)
    with rollout.without(name):
        assert rollout.run_after(61) == rollout.run_after(61) == f"class cards.{name}"
        (finding,) = rollout.app.replay(rollout.job)
    assert finding.kind == "needs_code"
    for advice in (finding.advice, str(rollout.job.why())):
        assert "--unread" in advice and "task release" not in advice
    assert run_out(rollout.testing, rollout.job) == "done"
    assert (rollout.charges, rollout.job.status().errors) == (1, [])


def test_limit_counts_from_the_first_unreadable_replay_after_progress_or_a_retry(rollout):
    rollout.start()
    with rollout.without("Declined"):
        assert rollout.run_after(9 * UNREAD_SECONDS) == "class cards.Declined"
    assert rollout.run_after(UNREAD_SECONDS) == "second"
    with rollout.without("Declined"):
        for _ in range(2):
            assert rollout.run_after(61) == "class cards.Declined"
            assert rollout.run_after(UNREAD_SECONDS - 5) == "class cards.Declined"
            assert rollout.run_after(6) == "dead"
            assert "`cards.Declined` is missing" in rollout.job.status().errors[-1]
            rollout.job = retry(rollout.testing, rollout.job)


def test_missing_class_that_the_task_does_not_use_delays_nothing(rollout):
    rollout.start("caused()")
    with rollout.without("Declined"):
        assert rollout.run_after(61) == "second"


def test_attribute_that_was_never_stored_fails_at_once(rollout):
    rollout.start("Exception(Reply(), caused)", lambda error: error.args[1]())
    with rollout.without("Reply"):
        assert rollout.run_after(61) == "dead"


def test_step_that_needs_the_class_is_not_repeated(rollout):
    rollout.start("caused()", lambda error: current().step("refund", lambda: bool(error.__cause__)))
    with rollout.without("Declined"):
        assert rollout.run_after(61) == "dead"


def test_ordinary_task_runs_the_step_again(rollout):
    rollout.start(declare=App.task)
    with rollout.without("Declined"):
        assert (rollout.run_after(61), rollout.charges) == ("done", 2)


@pytest.mark.parametrize(
    ("caught", "outcome"), [(KeyError, "class cards.Declined"), (Exception, "done")]
)
def test_task_waits_for_an_unimported_class_only_if_its_handler_needs_it(
    rollout, monkeypatch, caught, outcome
):
    handled = [Exception]

    def charge():
        raise rollout.cards.Declined

    @rollout.app.durable
    def collect():
        current()._journal.attempt.class_wait_seconds_max = UNREAD_SECONDS
        try:
            current().step("charge", charge)
        except handled[0]:
            current().sleep("first", "1m")

    with rollout.app.testing() as rollout.testing:
        rollout.job = collect.enqueue()
        rollout.run_after(0)
        with rollout.without("Declined"), monkeypatch.context() as old_worker:
            old_worker.delitem(sys.modules, "cards")
            old_worker.setattr(loaded_classes, "_is_importable", lambda _: True)
            handled[0] = caught  # On the old worker, the class has another module.
            assert rollout.run_after(61) == outcome
        handled[0] = Exception
        assert rollout.run_after(61) == "done"
