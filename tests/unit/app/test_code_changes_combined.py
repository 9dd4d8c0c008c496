"""Code changes together with SQL steps, secrets, codecs, cancellation and limits."""

import pytest
import sqlalchemy as sa
from tests.support.replays import Calls, Down, retry, run_out

from raftq import App, CancelRequested, Secret, current
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.codecs import Encrypt, Offload
from raftq.protocol.steps import RELEASE_SIGNAL
from raftq.sqlalchemy import transactional


@pytest.fixture
def testing(tmp_path):
    codecs = [Encrypt(["k" * 32]), Offload(tmp_path / "store", above="1KiB")]
    with App(backoff=0, codecs=codecs).testing() as testing:
        yield testing


def old(run, *step):
    return run.step("pay", *step)


def renamed(run, *step):
    return run.options(formerly="pay").step("charge", *step)


def patched(run, *step):
    return run.step("card" if run.patched("cards") else "pay", *step)


def cleaned_up(run, *step):
    return run.step("card", *step)


class Checkout:
    """A task that pays with the code of `release`, and then sleeps."""

    def __init__(self, testing, release, pay=None, **options):
        self.testing, self.release, self.calls = testing, release, Calls()

        @testing.app.durable(queue="orders", max_attempts=1, **options)
        def checkout(card: Secret[str]) -> str:
            run = current()
            receipt = self.release(run, pay or self.pay, card)
            try:
                run.sleep("pack", "1m")
                run.sleep("ship", "1m")
            except CancelRequested:
                self.calls.step(run, "refund")
                raise
            return receipt

        self.task, self.job = checkout, checkout.enqueue("4242-4242")
        testing.run_pending(fail_fast=False)

    def pay(self, _card) -> str:
        return self.calls.do("pay") * 1_000

    def wake(self, release):
        self.release = release
        self.testing.advance("1m")
        self.testing.run_pending(fail_fast=False)

    def roll_back(self):
        self.wake(old)
        assert self.job.steps().wait.needed_code == "patch 'cards'"

    def finish(self, release):
        self.release = release
        assert run_out(self.testing, self.job) == "done"
        return self.job.result()


@pytest.mark.parametrize(
    "releases",
    [
        (old, renamed),
        (renamed, old),
        (old, patched),
        (patched, old, patched),
        (patched, cleaned_up),
    ],
)
def test_unrecorded_sql_commit_is_not_repeated(testing, tmp_path, monkeypatch, releases):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    debits = []

    def debit(_db, card) -> str:
        debits.append(card)
        return f"receipt {len(debits)}"

    async def fail_to_record(*_args):
        raise Down

    with monkeypatch.context() as patch:
        patch.setattr(StepRecorder, "record_value", fail_to_record)
        order = Checkout(testing, releases[0], transactional(engine, debit))
    assert (order.job.status().state, len(debits)) == ("dead", 1)
    order.job = retry(testing, order.job)
    for release in releases[1:]:
        order.wake(release)
    assert (order.finish(releases[-1]), len(debits)) == ("receipt 1", 1)


@pytest.mark.parametrize(
    ("before", "after"), [(old, renamed), (renamed, old), (old, patched), (cleaned_up, patched)]
)
def test_other_release_reads_an_encrypted_and_offloaded_value(testing, before, after):
    order = Checkout(testing, before)
    with testing.client() as client:
        assert len(client.steps(order.job.id).steps[0].value) < 1_000
    assert (order.finish(after), order.calls) == ("pay" * 1_000, ["pay"])


def test_encrypted_task_accepts_a_release_from_a_client_without_keys(testing):
    order = Checkout(testing, patched)
    order.roll_back()
    with testing.client() as client:
        client.signal(order.job.id, RELEASE_SIGNAL)
    assert order.finish(lambda run, *_: order.calls.step(run, "invoice")) == "invoice"


def test_secret_is_hidden_in_the_name_of_a_needed_patch(testing):
    def per_card(run, pay, card):
        return run.step(f"card {card}" if run.patched(f"for {card}") else "pay", pay, card)

    order = Checkout(testing, per_card)
    order.wake(old)
    assert order.job.steps().wait.needed_code.startswith("patch 'for ")
    assert "4242-4242" not in repr(order.job.steps())
    order.finish(per_card)
    assert order.calls == ["pay"]


@pytest.mark.parametrize(("grace", "effects"), [("1h", ["pay", "refund"]), ("90s", ["pay"])])
def test_cancellation_waits_for_newer_code_until_its_grace_ends(testing, grace, effects):
    order = Checkout(testing, patched)
    order.roll_back()
    order.job.cancel(grace=grace)
    order.roll_back()
    order.wake(patched)
    assert (order.job.status().state, order.calls) == ("cancelled", effects)


@pytest.mark.parametrize("options", [{"expires": "90s"}, {"rate": "1/d"}])
def test_waiting_for_newer_code_neither_expires_nor_needs_rate_tokens(testing, options):
    order = Checkout(testing, patched, **options)
    for _ in range(3):
        order.roll_back()
    order.finish(patched)
    assert order.calls == ["pay"]


def test_waiting_for_newer_code_frees_the_concurrency_slot(testing):
    order = Checkout(testing, patched, concurrency=1)
    order.roll_back()
    assert run_out(testing, order.task.enqueue("5555-5555")) == "done"
