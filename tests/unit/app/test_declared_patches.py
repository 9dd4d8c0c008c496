"""A patch that changes only a value, through its stages. The oracle generates more cases."""

import asyncio
import inspect
from enum import StrEnum
from itertools import product

import pytest
from tests.support.feed_items import kept
from tests.support.replays import Down, retry, run_out

from raftq import App, InvalidTask, RetryLater, current
from raftq.protocol.steps import RELEASE_SIGNAL

OLD, NEW, ASKS = 300, 100, None
RELEASES = {
    "before": (OLD, {}),
    "active": (ASKS, {"patches": ["fee"]}),
    "retired": (NEW, {"retired_patches": ["fee"]}),
    "dropped": (NEW, {"dropped_patches": ["fee"]}),
    "removed": (NEW, {}),
    "undeclared": (ASKS, {}),
    "not moved": (NEW, {"patches": ["fee"]}),
    "versioned": (OLD, {"version": 2}),
    "misspelt": (ASKS, {"patches": ["fees"]}),
    "ordinary": (OLD, None),
}


class Bank:
    """One loan, whose code a test replaces. `ledger` has the fee that each step received."""

    def __init__(self, testing):
        self.testing, self.app = testing, testing.app
        self.ledger, self.job, self.body = [], None, self.loan

    def loan(self, run):
        run.sleep("apply", "1m")
        fee = self.fee(run)
        run.step("offer", self.book, [fee])  # A replay does not compare a list.
        run.sleep("think", "1m")
        run.sleep("sign", "1m")
        run.step("fund", self.book, [fee])

    def fee(self, run):
        return self.fixed_fee or (NEW if run.patched("fee") else OLD)

    def book(self, fees):
        self.ledger += fees

    def deploy(self, release):
        def loan():
            return self.body(current())

        async def async_loan():
            return await loan()

        self.fixed_fee, options = RELEASES[release]
        self.app._registry._named.clear()
        declare = self.app.task if options is None else self.app.durable
        function = async_loan if inspect.iscoroutinefunction(self.body) else loan
        task = declare(name="loan", max_attempts=9, **options or {})(function)
        self.job = self.job or task.enqueue()

    def run(self, *releases):
        for release in releases:
            self.deploy(release)
            self.testing.advance("1m")
            self.testing.run_pending(fail_fast=False)

    def finish(self, release):
        self.run(*[release] * 5)
        assert self.job.status().state == "done"
        return self.ledger

    def check(self, release, notices=False):
        self.deploy(release)
        return [finding.kind for finding in self.app.replay(self.job, notices=notices)]

    @property
    def needs(self):
        wait = self.job.steps().wait
        return wait.needed_code if wait else ""


@pytest.fixture
def bank():
    with App(backoff="10s").testing() as testing:
        yield Bank(testing)


def test_no_order_of_the_three_releases_mixes_values_and_the_check_predicts_waits(bank):
    for releases in product(["before", "active", "retired"], repeat=4):
        bank.ledger, bank.job = [], None
        for release in releases:
            problems = bank.check(release)
            bank.run(release)
            assert problems == ["needs_code"] * bool(bank.needs), releases
        assert bank.finish("active") in ([OLD, OLD], [NEW, NEW]), releases


@pytest.mark.parametrize("pair", ["active retired", "retired dropped", "dropped removed"])
def test_neighbouring_stages_continue_each_others_tasks(bank, pair):
    for releases in product(pair.split(), repeat=4):
        bank.ledger, bank.job = [], None
        bank.run(*releases)
        assert bank.ledger == [NEW, NEW], releases


@pytest.mark.parametrize(
    ("first", "then", "needs", "resumes"),
    [
        ("active", "before", "'fee' in patches or retired_patches", "active"),
        ("active", "removed", "'fee' in patches or retired_patches", "retired"),
        ("active", "versioned", "'fee' in patches", "active"),
        ("active", "ordinary", "'fee' in patches", "active"),
        ("active", "undeclared", "'fee' in patches", "active"),
        ("active", "not moved", "'fee' in retired_patches", "retired"),
        ("not moved", "active", "without asking", "retired"),
        ("retired", "removed", "'fee' in retired_patches or dropped_patches", "dropped"),
        ("before", "retired", "'fee' in patches, with its old branch", "active"),
    ],
)
def test_a_waiting_task_names_the_declaration_that_resumes_it(bank, first, then, needs, resumes):
    bank.run(first, first)
    assert bank.check(then)
    bank.run(then, then)
    assert needs in bank.needs and not bank.job.status().errors
    assert not bank.job.steps().failures  # A trial would be stored as one.
    offered, funded = bank.finish(resumes)
    assert offered == funded


@pytest.mark.parametrize(
    ("history", "release", "problems", "notices"),
    [
        ("before", "active", [], ["patch_in_use"]),
        ("before before", "active", [], ["old_branch"]),
        ("before active", "active", [], []),
        ("active", "active", [], []),
        ("retired", "dropped", [], ["patch_in_use"]),
        ("dropped", "dropped", [], []),
        ("dropped", "before", [], ["unasked_patch"]),
        ("undeclared undeclared", "before", [], ["unasked_patch"]),
        ("before before", "dropped", ["patch_order"], []),
        ("before before active", "dropped", ["needs_code"], []),
        ("before before active", "not moved", ["patch_order"], []),
    ],
)
def test_the_check_reports_whether_a_stage_is_safe(bank, history, release, problems, notices):
    bank.run(*history.split())
    assert bank.check(release) == problems
    assert bank.check(release, notices=True) == problems + notices


@pytest.mark.parametrize(("first", "fee"), [("before", OLD), ("undeclared", NEW)])
def test_a_patch_can_be_declared_while_it_is_in_use(bank, first, fee):
    bank.run(first, first, "active", "before")
    assert bank.finish("active") == [fee, fee]


@pytest.mark.parametrize(("first", "then"), [("active", "before"), ("before", "retired")])
@pytest.mark.parametrize("last", [None, "active"])
def test_a_released_task_stays_on_the_branch_that_continued_it(bank, first, then, last):
    bank.run(first, first, then)
    bank.job.signal(RELEASE_SIGNAL)
    bank.run(then)
    assert bank.finish(last or then)[1:] == [RELEASES[then][0]]


def test_an_item_without_a_later_record_is_discarded_with_its_answer(bank):
    def body(run):
        run.emit("fee", fee := bank.fee(run))
        if fee == NEW:
            raise RetryLater(delay="10s")

    bank.body = body
    bank.run("active", "before")
    assert [item.value for item in kept(list(bank.job.feed()))] == [OLD]


@pytest.mark.parametrize("first", ["before", "active"])
@pytest.mark.parametrize("place", ["alone", "around a step", "with a handler"])
def test_failed_tries_hold_a_retirement_only_if_older_code_made_them(bank, first, place):
    def fail():
        if place == "around a step":
            current().step("inner", int)
        raise Down

    def body(run):
        try:
            run.step("call", fail)
        except Down:
            if place == "with a handler":
                run.step("alert", int)
            raise RetryLater(delay="10s") from None

    bank.body = body
    bank.run(first, first, first, "retired")
    assert bool(bank.needs) == (first == "before")


def test_a_new_task_takes_the_new_branch_although_another_branch_has_records_ahead(bank):
    async def body(run):
        async def offer():
            await has_io_ended.wait()
            await run.astep("offer", bank.book, [bank.fee(run)])

        has_io_ended = asyncio.Event()
        if runs:
            has_io_ended.set()
        runs.append(run)
        async with asyncio.TaskGroup() as group:
            group.create_task(offer())
            group.create_task(run.asleep("other", "1m"))

    runs, bank.body = [], body
    assert bank.finish("active") == [NEW]


@pytest.mark.parametrize("dry_runs", [0, 1])
def test_a_repair_waits_for_code_that_declares_the_patch(bank, dry_runs):
    async def pay(fee):
        if outages:
            raise outages.pop()
        bank.book([fee])

    async def body(run):
        async def other():
            for name in "abc":
                await run.astep(name, asyncio.sleep, 0)

        error, _ = await asyncio.gather(
            run.astep("pay", pay, bank.fee(run)), other(), return_exceptions=True
        )
        if error:
            raise error

    outages, bank.body = [Down()], body
    bank.run("active")
    assert bank.job.status().state == "dead"
    plan = bank.app._access.run(lambda client: client.plan_repair(bank.job.id))
    bank.app._access.run(lambda client: client.repair(plan))
    bank.job = bank.app.tasks["loan"].job(bank.job.id)
    for _ in range(dry_runs):
        bank.testing.run_one()
    bank.run("before")
    assert bank.needs and bank.finish("retired") == [NEW]


def test_a_task_of_a_release_without_the_patch_finishes_after_the_retirement(bank):
    def body(run):
        fee = bank.fee(run)
        run.step(f"charge {fee}", bank.book, [fee])
        run.sleep("ship", "1m")

    bank.body = body
    bank.run("removed")
    assert bank.check("active") == ["fails"]
    bank.run("active")
    bank.job = retry(bank.testing, bank.job)
    bank.run("retired")
    bank.job.signal(RELEASE_SIGNAL)
    assert bank.finish("retired") == [NEW]


def test_saved_records_keep_their_declarations(bank, tmp_path):
    bank.run("retired")
    bank.job.save_records(path := tmp_path / "loan.json")
    assert bank.app.replay(path) == []
    bank.deploy("before")
    assert [finding.kind for finding in bank.app.replay(path)] == ["needs_code"]


def test_a_name_that_is_not_declared_stops_the_task_until_it_is_corrected(bank):
    bank.run("misspelt", "misspelt")
    assert "did you mean 'fees'" in bank.job.status().errors[-1] and not bank.ledger
    bank.job = retry(bank.testing, bank.job)
    assert bank.finish("active") == [NEW, NEW]


def test_the_check_finds_a_misspelt_name_that_no_task_has_reached(bank):
    @bank.app.durable(patches=["fees"])
    def loan():
        current().patched("fee")

    assert [finding.kind for finding in bank.app.replay(loan.enqueue())] == ["patch_name"]


def test_retired_names_share_one_marker_and_are_true(bank):
    names = StrEnum("Names", "a b c")

    @bank.app.durable(patches=[names.a], retired_patches=[names.b, names.c])
    def loan():
        current().sleep("first", "1m")
        answers = [current().patched(name) for name in names]
        current().sleep("second", "1m")
        return answers

    job = loan.enqueue()
    bank.testing.run_pending()
    assert len(job.steps().steps) == 1
    assert (run_out(bank.testing, job), job.result()) == ("done", [True] * 3)


@pytest.mark.parametrize(
    "options",
    [
        {"patches": "fee"},
        {"patches": None},
        {"patches": [1]},
        {"retired_patches": [""]},
        {"dropped_patches": ["x" * 101]},
        {"patches": ["fee"], "retired_patches": ["fee"]},
        {"retired_patches": [f"{number:100}" for number in range(15)]},
    ],
)
def test_invalid_declarations_are_rejected(options):
    with pytest.raises(InvalidTask):
        App().durable(**options)
