"""A Pydantic AI agent repeats no recorded call, whether it crashes, waits or gets new code."""

import asyncio
import logging
import sys
from collections import Counter
from types import ModuleType
from uuid import uuid5

import pytest
from pydantic_ai.capabilities import Hooks
from tests.support.documentation.manual import DOCS
from tests.support.feed_items import kept
from tests.support.processes import kill_tree
from tests.support.real_nodes.nodes import wait_until
from tests.support.recipes.deployment import WAIT_SECONDS, Deployment

from raftq.app.durable.ordering import stalls
from raftq.local_cluster import LocalCluster

SOURCE = DOCS / "examples" / "assistant"
PARALLEL_CALLS = ["price 17", "price 18", "policy returns"]
CALLS = ["model 1", *PARALLEL_CALLS, "model 2", "policy refunds", "model 3", "model 4"]
REFUND = "refund 17 $40"
APPROVED = "You paid $40 and $25. Refunded $40."
DENIED = "You paid $40 and $25. The tool call was denied."


@pytest.fixture
def load(monkeypatch, tmp_path):
    """Return a function that imports the example, with replacements in its source."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(SOURCE)
    # A replay that waits for a call in vain then hangs, and is not merely slow.
    monkeypatch.setattr(stalls, "OVERDUE_SECONDS", 3600)

    def load(*edits):
        source = (SOURCE / "assistant.py").read_text()
        for old, new in edits:
            assert source.count(old) == 1
            source = source.replace(old, new)
        example = sys.modules["assistant"] = ModuleType("assistant")
        exec(compile(source, SOURCE / "assistant.py", "exec"), vars(example))
        return example

    yield load
    for path in SOURCE.glob("*.py"):
        sys.modules.pop(path.stem, None)


def ledger():
    """Return the idempotency key and the description of each call that has started."""
    with open("ledger.log") as lines:
        return [tuple(line.rstrip().split(" ", 1)) for line in lines]


def call_counts():
    return Counter(call for _, call in ledger())


def recorded_calls(job):
    keys = [str(uuid5(job.id, f"0:{step.name}")) for step in job.steps().steps]
    return [call for key in keys if (call := dict(ledger()).get(key))]


def run_without_repeats(testing, job):
    recorded = {}
    while testing.run_one():
        counts = call_counts()
        assert {call: counts[call] for call in recorded} == recorded
        recorded = {call: counts[call] for call in recorded_calls(job)}


def decide(job, is_approved):
    (request,) = kept(job.feed(follow=False))
    assert request.value["args"] == {"order": 17, "dollars": 40}
    job.signal(request.value["signal"], is_approved)


def warnings_in(caplog):
    return [record.msg for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("is_approved", [True, False, None], ids=["approval", "denial", "timeout"])
def test_a_crash_after_every_step_repeats_no_recorded_call(load, caplog, is_approved):
    example = load()
    with example.app.testing() as testing:
        testing.crash_after_every_step()
        job = example.answer.enqueue("Refund, please")
        run_without_repeats(testing, job)
        assert sorted(recorded_calls(job)) == sorted(CALLS[:-1])
        before = call_counts()
        if is_approved is None:
            testing.advance("1d")
        else:
            decide(job, is_approved)
        testing.run_pending()
        assert job.result() == (APPROVED if is_approved else DENIED)
    assert call_counts() - before == Counter([REFUND, "model 4"] if is_approved else ["model 4"])
    assert warnings_in(caplog) == []


def test_calls_of_one_tool_keep_their_results_if_a_replay_starts_them_in_another_order(load):
    example = load(("agent.run(question)", "agent.run(question, capabilities=[hooks])"))

    async def delay(ctx, *, call, tool_def, args):
        await asyncio.sleep(0.02 if args == {"order": late_order} else 0)
        return args

    example.hooks = Hooks(before_tool_execute=delay)
    with example.app.testing() as testing:
        job = example.answer.enqueue("Refund, please")
        late_order = 17
        testing.run_pending()
        late_order = 18
        decide(job, True)
        testing.run_pending()
        assert job.result() == APPROVED


def test_a_failed_tool_is_retried_without_asking_the_model_again(load):
    example = load()
    with example.app.testing() as testing:
        job = example.answer.enqueue("Refund, please")
        price = example.ARCHIVED_PRICES.pop(17)
        assert isinstance(testing.run_one().error, KeyError)
        example.ARCHIVED_PRICES[17] = price
        testing.run_pending()
        decide(job, True)
        testing.run_pending()
        assert job.result() == APPROVED
    assert [call_counts()[call] for call in ("model 1", "price 17", "price 18")] == [1, 2, 1]


def test_a_killed_worker_repeats_only_the_call_that_was_running(load, monkeypatch, tmp_path):
    worker = ["-m", "raftq", "worker", "assistant:app"]
    with (
        LocalCluster(tmp_path / "nodes") as cluster,
        Deployment("assistant", cluster, tmp_path, ARCHIVE_SECONDS="3600") as support,
    ):
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        example = load()
        support.callback(example.app.close)
        first = support.start("first", *worker, "--lease", "4s")
        job = example.answer.enqueue("Refund, please")
        wait_until(lambda: len(job.steps().steps) == 3, "the two fast tools", WAIT_SECONDS)
        kill_tree(first)

        del support.environment["ARCHIVE_SECONDS"]
        support.start("second", *worker)
        wait_until(lambda: job.status().wait, "the request for approval", WAIT_SECONDS)
        assert recorded_calls(job)[3] == "price 17"
        assert job.steps().divergence == ""
        decide(job, True)
        assert job.result(WAIT_SECONDS) == APPROVED
        assert "replay_" not in support.log("second")
    assert call_counts() == Counter([*CALLS, REFUND, "price 17"])
    assert len({key for key, call in ledger() if call == "price 17"}) == 1


BLOCK = '    with durable_steps("answer"):'
TRIAGE = f'        with durable_steps("triage"): await agent.run(question)\n{BLOCK}'
SAFE_EDITS = {
    "instructions": ("Help the customer", "Assist the customer"),
    "model": ("    model,", '    "test",'),
    "body of a tool": ("in full", "in part"),
    "new tool": ("@app.durable", "@agent.tool_plain\ndef track() -> None: ...\n@app.durable"),
    "optional parameter": ("price(order: int", "price(order: int, currency: str = 'USD'"),
    "patched run": (BLOCK, f'    if current().patched("triage"):\n{TRIAGE}'),
}
UNSAFE_EDITS = {
    "renamed tool": ("def look_up_price", "def find_price"),
    "required parameter": ("price(order: int", "price(order: int, currency: str"),
    "added approval": ("tool_plain\nasync", "tool_plain(requires_approval=True)\nasync"),
    "removed approval": ("requires_approval=True", ""),
    "renamed block": ('steps("answer")', 'steps("reply")'),
    "inserted run": (BLOCK, f"    if True:\n{TRIAGE}"),
}


def test_a_replay_reports_exactly_the_unsafe_changes_of_a_waiting_agent(load, monkeypatch, caplog):
    example = load()
    with example.app.testing() as testing:
        job = example.answer.enqueue("Refund, please")
        testing.run_pending()
        job.save_records("waiting.json")
    for name, edit in SAFE_EDITS.items():
        assert load(edit).app.replay("waiting.json") == [], name
    assert warnings_in(caplog) == []
    monkeypatch.setattr(stalls, "OVERDUE_SECONDS", 0.01)
    for name, edit in UNSAFE_EDITS.items():
        findings = load(edit).app.replay("waiting.json")
        assert [finding.kind for finding in findings] == ["fails"], name
    assert call_counts() == Counter(CALLS[:-1])
