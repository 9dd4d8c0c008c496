"""Steps, signals, resumed workflows and replaced calls, from the command line and over HTTP."""

import base64
import json
import re
from uuid import uuid4

import msgspec
import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.durable_tasks import (
    NOTE,
    dead_group,
    dead_with_steps,
    in_backoff,
    left_to_newer_code,
    suspended,
    waiting_for_first,
    with_failed_steps,
    with_steps,
)
from tests.support.real_nodes.nodes import call, new_queue
from tests.support.real_nodes.secured import token_line

from raftq.app.durable.records.notes import Note, encode
from raftq.cli.bulk import actions
from raftq.client import AsyncClient, Client, Conflict, UnknownTask
from raftq.client.transport.retries import ClusterTransport
from raftq.local_cluster import LocalCluster
from raftq.protocol.commands import AckItem, RecordStep, WaitItem
from raftq.protocol.history import RetryTask
from raftq.protocol.steps import NEEDS_PREFIX, RELEASE_SIGNAL, SECRET_VALUE_PREFIX, FailedStep
from raftq.protocol.wire.encoded import PREFIX

GRANTS = {"admin": "", "mail": ":queue=mail*", "view": ":role=view", "produce": ":role=produce"}
DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    tokens = tmp_path_factory.mktemp("durable") / "tokens"
    tokens.write_text("".join(f"{token_line(x, x)}{grant}\n" for x, grant in GRANTS.items()))
    with LocalCluster(tokens.parent, size=1, settings={"tokens-file": str(tokens)}) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.addresses, token="admin") as client:
        yield client


@pytest.fixture
def queue():
    return f"mail-{new_queue()}"


@pytest.fixture
def raftq(cluster):
    """Run a command with a token that is limited to the mail queues."""

    def run(*words, code=0, token="mail"):
        ended = raftq_inside(*words, RAFTQ_ADDRESSES=cluster.addresses, RAFTQ_TOKEN=token)
        print("$ raftq", *words, f"\n{ended.err}{ended.out}")
        assert ended.code == code
        return ended

    return run


@pytest.fixture
def http(cluster):
    def send(line, body=None, token="mail", **headers):
        headers = {"Authorization": f"Bearer {token}", **headers}
        return call(cluster.nodes[0], *line.split(), body, headers)

    return send


def test_http_shows_steps_and_sends_signals_as_json_values(client, http, queue):
    id = suspended(client, queue, signals=["approved"], timeout_ms=DAY_MS)
    send, once = f"POST /v1/tasks/{id}/signals", {"Idempotency-Key": queue}
    for _ in range(2):
        assert http(send, {"name": "note", "value": ["é", 1.5]}, **once).status == 200
    found = http(f"GET /v1/tasks/{id}/steps").json
    assert [each["value"] for each in found["steps"]] == [{"shelf": "B4"}, None]
    assert [each["value"] for each in found["signals"]] == [["é", 1.5]]
    assert found["wait"]["signals"] == ["approved"] and found["wait_until_ms"]
    assert http(f"GET /v1/tasks/{id}/record").json["steps"] == found
    http(send, {"name": "approved", "value": {"by": "Ada"}})
    assert msgspec.msgpack.decode(client.steps(id).steps[-1].value) == {"by": "Ada"}
    assert client.task(id).state == "ready"


def test_http_rejects_invalid_signals(client, http, queue):
    id = suspended(client, queue, signals=["approved"])
    send = f"POST /v1/tasks/{id}/signals"
    for body in ({}, {"name": "a", "value": 1, "value_base64": ""}, {"name": "a", "value": 2**70}):
        http(send, body).problem(400, "invalid_request")
    http(send, {"name": "a", "value": "x" * 70_000}).problem(413, "payload_too_large")
    http(send, {"name": "a"}, token="view").problem(403, "forbidden")
    assert client.steps(id).signals == []
    client.cancel(id)
    http(send, {"name": "a"}).problem(409, "conflict")


def test_a_limited_token_does_not_reach_the_tasks_of_other_queues(client, http, queue):
    left, right, *_ = dead_group(client, new_queue())
    http(f"GET /v1/tasks/{left}/steps").problem(404, "unknown_task")
    http(f"POST /v1/tasks/{left}/signals", {"name": "a"}).problem(404, "unknown_task")
    http("GET /v1/resumes").problem(403, "forbidden")
    both = f"GET /v1/resumes?task_ids={left}&task_ids={right}"
    assert http(both).json == {"dead": 0, "descendants": 0, "resumable": 0}
    assert http(both, token="view").json == {"dead": 2, "descendants": 2, "resumable": 2}


def test_a_retry_can_restart_from_a_step(client, http, raftq, queue):
    first, second = dead_with_steps(client, queue), dead_with_steps(client, queue)
    http(f"POST /v1/tasks/{first}/retry", {"from_step": "none"}).problem(400, "invalid_request")
    assert http(f"POST /v1/tasks/{first}/retry", {"from_step": "charge"}).status == 200
    assert [each.name for each in client.steps(first).steps] == ["reserve"]
    raftq("task", "retry", second, "--from-step", "reserve", "--arg", "0=8")
    assert client.steps(second).steps == [] and client.arguments(second).args == [8]


def totals(ended):
    """Return the number of tasks that a command changed, and the ids that it skipped."""
    report = json.loads(ended.out)
    return report["tasks"], [id for ids in report["skipped"].values() for id in ids]


def test_a_filter_restarts_the_dead_tasks_that_have_the_step(client, raftq, queue):
    other, failed = dead_with_steps(client, queue), with_failed_steps(client, queue)
    client.fail(failed.token, "OSError: refused", is_final=True)
    in_backoff(client, queue)
    command = ("task", "retry", "-q", queue, "--from-step", "ship")
    assert "idempotency keys" in raftq(*command, code=2).err
    assert totals(raftq(*command, "--dry-run", "--json")) == (1, [other])
    assert totals(raftq(*command, "--state", "ready", "--yes", "--json")) == (0, [])
    assert client.task(failed.uuid).state == "dead"
    assert other in raftq(*command, "--yes").out
    assert [step.name for step in client.steps(failed.uuid).steps] == ["charge"]
    assert client.task(other).state == "dead"


def test_a_task_that_dies_again_is_restarted_once(client, raftq, queue, monkeypatch):
    ids, attempt = [dead_with_steps(client, queue) for _ in range(2)], ClusterTransport._attempt

    async def deliver_twice(transport, address, call, *rest):
        if isinstance(call, RetryTask):
            await attempt(transport, address, call, *rest)
            (lease,) = client.lease(queue, worker="w1", takes_steps=True)
            client.checkpoint(lease.token, "charge", b"")
            client.fail(lease.token, "OSError: no route", is_final=True)
        return await attempt(transport, address, call, *rest)

    monkeypatch.setattr(ClusterTransport, "_attempt", deliver_twice)
    ended = raftq("task", "retry", "-q", queue, "--from-step", "charge", "--yes", "--json")
    assert totals(ended) == (2, [])
    assert [client.steps(id).restarts for id in ids] == [1, 1]


def test_a_rejected_task_does_not_stop_the_others(client, raftq, queue, monkeypatch):
    first, _ = dead_with_steps(client, queue), dead_with_steps(client, queue)
    monkeypatch.setattr(actions, "_confirm", lambda *_: client.cancel(first))
    ended = raftq("task", "retry", "-q", queue, "--from-step", "charge", "--json", code=6)
    assert totals(ended) == (1, [first])


def test_a_filter_gives_tasks_a_grace_period_and_skips_dead_ones(client, raftq, queue):
    waiting, dead = suspended(client, queue, signals=["approved"]), dead_with_steps(client, queue)
    unstarted = client.enqueue(queue, b"").uuid
    command = ("task", "cancel", "-q", queue, "--grace", "1h", "--json")
    assert totals(raftq(*command, "--dry-run")) == (2, [dead])
    assert not client.steps(waiting).is_cancel_requested
    assert totals(raftq(*command, "--yes")) == (2, [dead])
    assert client.steps(waiting).is_cancel_requested
    assert client.task(unstarted).state == "cancelled"


def diverged(client, queue):
    lease = with_steps(client, queue)
    client.record_failures(lease.token, [], divergence="it skipped 'charge'")
    return lease


def leave_to_newer_code(client, lease):
    name = f"{NEEDS_PREFIX}version 2"
    client.suspend_many([WaitItem(lease.token, name, timeout_ms=DAY_MS, is_backoff=True)])
    return str(lease.uuid)


def unread(client, id):
    return [signal.name for signal in client.steps(id).signals]


def test_only_tasks_that_wait_for_newer_code_are_released(client, raftq, queue):
    id = leave_to_newer_code(client, diverged(client, queue))
    others = [suspended(client, queue, signals=["approved"]), in_backoff(client, queue)]
    assert "no record" in raftq("task", "release", id, code=2).err
    assert totals(raftq("task", "release", id, id, "--dry-run", "--json")) == (1, [])
    assert unread(client, id) == []
    assert totals(raftq("task", "release", "-q", queue, "--dry-run", "--json")) == (1, others)
    assert totals(raftq("task", "release", id, *others, "--yes", "--json", code=6)) == (1, others)
    assert [unread(client, x) for x in (id, *others)] == [[RELEASE_SIGNAL], [], []]


@pytest.mark.parametrize("option", ["--state=waiting", f"--signal={RELEASE_SIGNAL}"])
def test_a_release_waits_for_a_task_that_a_worker_checks(client, raftq, queue, monkeypatch, option):
    lease, read = diverged(client, queue), AsyncClient.steps

    async def read_and_suspend(reader, id):
        monkeypatch.undo()
        records = await read(reader, id)
        leave_to_newer_code(client, lease)
        return records

    monkeypatch.setattr(AsyncClient, "steps", read_and_suspend)
    assert totals(raftq("task", "release", "-q", queue, option, "--yes", "--json")) == (1, [])
    assert unread(client, lease.uuid) == [RELEASE_SIGNAL]


def test_a_task_that_resumes_during_the_confirmation_is_reported(client, raftq, queue, monkeypatch):
    id = leave_to_newer_code(client, diverged(client, queue))
    monkeypatch.setattr(actions, "_confirm", lambda *_: client.retry(id))
    monkeypatch.setattr("raftq.cli.bulk.actions.seconds", lambda _: 0)
    assert totals(raftq("task", "release", "-q", queue, "--json", code=6)) == (0, [id])
    assert unread(client, id) == []


def test_the_status_shows_the_wait_the_steps_and_unread_signals(client, raftq, queue):
    id = suspended(client, queue, signals=["approved", "rejected"], timeout_ms=DAY_MS)
    raftq("task", "signal", id, "approved", "{by: 1}", code=2)
    assert "approved or rejected" in raftq("task", "signal", id, "aproved", '"\\u001b[2J"').err
    text = raftq("status", id).out
    for part in ("waiting", "approved or rejected", "until", "{'shelf': 'B4'}", "aproved"):
        assert part in text
    assert "\x1b" not in text
    assert raftq("task", "signal", id, "approved", '{"by": "Ada"}').err == ""
    steps = json.loads(raftq("status", id, "--json").out)["steps"]
    assert steps["wait"] is None and steps["steps"][-1]["value"] == {"by": "Ada"}
    assert "signal approved" in raftq("status", id).out


def step_rows(text):
    """Return the name and the outcome of each step in the timeline."""
    (table,) = [each for each in text.split("\n\n") if each.startswith("step ")]
    lines = [line.strip() for line in table.splitlines() if "◆" in line]
    return [tuple(re.split(" {2,}", line)[:2]) for line in lines]


def test_the_status_lists_failed_steps_in_order_and_a_retry_can_name_one(client, raftq, queue):
    lease = with_failed_steps(client, queue)
    client.fail(lease.token, "OSError: refused", is_final=True)
    text = raftq("status", str(lease.uuid)).out
    assert step_rows(text) == [
        ("charge", "done"),
        ("ship", "failed (retried)"),
        ("ship", "failed (replayed)"),
        ("refund", "done"),
        ("mail", "failed (runs again)"),
    ]
    assert "try 1 of 2: CarrierDown" in text and "\x1b" not in text
    (command,) = re.findall(r"raftq (task retry .* --from-step .*)", text)
    raftq(*command.replace("STEP", "ship").split())
    assert step_rows(raftq("status", str(lease.uuid)).out) == [("charge", "done")]


def test_steps_without_a_position_keep_their_place(client, raftq, queue):
    lease = with_steps(client, queue)
    client.checkpoint(lease.token, "later", b"", position=5)
    failures = [FailedStep("earlier", 3, "OSError", False), FailedStep("last", 6, "Error", True)]
    client.checkpoint(lease.token, "earlier", b"", position=4, failures=failures)
    client.checkpoint(lease.token, "old", b"")
    rows = step_rows(raftq("status", str(lease.uuid)).out)
    names = [name for name, _ in rows if name in ("reserve", "charge", "old")]
    assert len(rows) == 7 and names == ["reserve", "charge", "old"]
    assert rows.index(("earlier", "failed")) < rows.index(("earlier", "done"))


def test_a_long_run_of_failures_is_collapsed_except_in_json(client, raftq, queue):
    id = str(with_failed_steps(client, queue, tries=500).uuid)
    rows = step_rows(raftq("status", id).out)
    assert [name for name, _ in rows] == ["charge", *["ship"] * 3, "refund", "mail"]
    assert len(step_rows(raftq("status", id, "--all-steps").out)) == 503
    assert len(json.loads(raftq("status", id, "--json").out)["steps"]["failures"]) == 501


def test_notes_are_never_shown(client, http, raftq, queue):
    lease = with_failed_steps(client, queue)
    client.checkpoint(lease.token, "pin", SECRET_VALUE_PREFIX + NOTE, position=9)
    id, stored = str(lease.uuid), client.steps(lease.uuid)
    assert stored.steps[0].note == stored.failures[0].note == NOTE
    found = http(f"GET /v1/tasks/{id}/steps").json
    assert found["failures"][0].keys() == {"name", "position", "error", "is_replayed", "at_ms"}
    assert [each["position"] for each in found["steps"]] == [1, 4, 9]
    shown = [
        repr(stored),
        repr([WaitItem(1, "wait", note=NOTE), RecordStep(1, "step", b"", [], note=NOTE)]),
        repr([*stored.failures[0].__rich_repr__()]),
        json.dumps([found, http(f"GET /v1/tasks/{id}/record").json]),
        raftq("status", id).out,
        raftq("status", id, "--json").out,
    ]
    for text in shown:
        assert NOTE.decode() not in text and base64.b64encode(NOTE).decode() not in text
    record = client.record(id).steps
    assert not any(each.note for each in (*record.steps, *record.failures))


def test_a_wait_for_newer_code_is_described_with_its_remedy(client, raftq, queue):
    id = min(left_to_newer_code(client, queue) for _ in range(2))
    in_backoff(client, queue)
    assert [reason.rule for reason in client.why(id).reasons] == ["needs_code"]
    (finding,) = [x for x in client.findings().findings if x.queue == queue]
    assert finding.text.startswith("2 fulfil tasks") and f"release {id}" in finding.advice
    listing = ["task", "list", "-q", queue, "--signal", RELEASE_SIGNAL]
    for command in (["task", "show", id], ["task", "why", id], listing):
        text = raftq(*command).out
        assert "newer code (version 2)" in text and NEEDS_PREFIX not in text


def test_repeated_checks_for_newer_code_are_one_row_of_the_timeline(client, queue):
    rows = client.record(left_to_newer_code(client, queue, polls=3)).timeline.rows
    waits = [(row.name, row.ended_at_ms) for row in rows if row.kind in ("code", "backoff")]
    assert waits == [("needs version 2", None)]


def test_versions_and_patches_are_shown_after_the_task_has_finished(client, raftq, queue):
    id = left_to_newer_code(client, queue)
    client.signal(id, RELEASE_SIGNAL)
    (lease,) = client.lease(queue, worker="old", takes_failures=True)
    client.checkpoint(lease.token, "raftq.patch:undone", b"", position=4)
    note = Note(1, patches={"undone": False, "unmarked": True, "old": False})
    client.checkpoint(lease.token, "later", b"", position=5, note=encode(note))
    client.ack(lease.token)
    code = json.loads(raftq("task", "show", id, "--json").out)["code"]
    assert code == {
        "versions": [1, 2],
        "patches": ["fraud-check", "unmarked"],
        "is_encrypted": False,
    }


@pytest.mark.parametrize(
    ("prefix", "shown"), [(b"", "3"), (PREFIX + b"p", "3"), (PREFIX + b"e", "<encrypted>")]
)
def test_a_pending_wait_shows_its_version_but_not_its_note(client, raftq, queue, prefix, shown):
    lease, note = with_steps(client, queue), prefix + msgspec.msgpack.encode({"v": 3})
    client.suspend_many([WaitItem(lease.token, "nap", DAY_MS, position=3, note=note)])
    assert re.search(rf"^version:? +{shown}$", raftq("task", "show", str(lease.uuid)).out, re.M)
    assert client.steps(lease.uuid).open_waits[0].note == note
    assert client.record(lease.uuid).steps.open_waits[0].note == b""


def test_the_history_keeps_failed_steps_until_the_task_is_erased(client, raftq, queue):
    lease = with_failed_steps(client, queue)
    client.record_failures(lease.token, [], divergence="the step 'pack' was skipped")
    before = client.steps(lease.uuid).failures
    client.ack(lease.token)
    record = client.record(lease.uuid).steps
    assert record.failures == [msgspec.structs.replace(each, note=b"") for each in before]
    assert not any(each.note for each in record.steps)
    text = raftq("status", str(lease.uuid)).out
    assert step_rows(text)[-3:] == [("ship", "failed"), ("refund", "done"), ("mail", "failed")]
    assert "the step 'pack' was skipped" in text
    client.erase(lease.uuid)
    with pytest.raises(UnknownTask):
        client.record(lease.uuid)


def test_the_history_shortens_the_errors_of_very_many_failed_steps(client, queue):
    client.enqueue(queue, b"")
    (lease,) = client.lease(queue, worker="w1")
    failures = [FailedStep("poll", n, "x" * 1_000, True) for n in range(1, 2_001)]
    client.record_failures(lease.token, failures)
    client.ack(lease.token)
    record = client.record(lease.uuid).steps
    assert [len(each.error) for each in record.failures] == [500] * 2_000


def test_a_divergence_is_explained_even_if_it_contains_an_id(client, raftq, queue):
    lease, divergence = with_steps(client, queue), f"the step 'ship-{uuid4()}' was skipped"
    client.record_failures(lease.token, [], divergence=divergence)
    client.fail(lease.token, "InvalidStep", is_final=True)
    assert [each.rule for each in client.why(lease.uuid).reasons] == ["over", "diverged"]
    assert divergence in raftq("task", "why", str(lease.uuid)).out
    assert divergence in raftq("status", str(lease.uuid)).out


def test_a_backoff_names_its_step_and_a_retry_ends_it(client, raftq, queue):
    id = in_backoff(client, queue)
    (reason,) = client.why(id).reasons
    assert reason.rule == "backoff" and "CarrierDown: no route" in reason.text
    assert "next try of the step ship" in raftq("status", id).out
    assert client.retry(id) == "ready"


def test_a_wait_for_the_first_event_shows_the_candidates_and_the_winner(client, http, raftq, queue):
    id, *others = waiting_for_first(client, queue)
    (reason,) = client.why(id).reasons
    assert reason.rule == "first"
    assert reason.facts == {"step": "race", "signals": ["stop"], "tasks": others}
    assert "the signal stop or any of 2 tasks" in raftq("status", id).out
    client.cancel(others[1])
    assert others[1] in raftq("status", id).out
    assert http(f"GET /v1/tasks/{id}/steps").json["steps"][-1]["value"] == others[1]


def test_a_signal_with_exact_digits_is_shown_as_its_value(client, raftq, queue):
    id = suspended(client, queue, signals=["paid"], timeout_ms=DAY_MS)
    raftq("task", "signal", id, "paid", '{"amount": 19.90}')
    assert json.loads(raftq("status", id, "--json").out)["steps"]["steps"][-1]["value"] == {
        "amount": 19.9
    }


def test_a_retry_does_not_time_out_the_wait_of_a_suspended_task(client, queue):
    id = suspended(client, queue, signals=["approved"], timeout_ms=DAY_MS)
    assert client.retry(id) == "scheduled" and client.steps(id).wait


def test_a_retry_reports_beforehand_how_many_tasks_resume(client, raftq, queue):
    left, right, join, last = dead_group(client, queue)
    assert "resumes" in raftq("status", last).out
    with pytest.raises(Conflict, match=f"{left}|{right}"):
        client.retry(join)
    assert "resume" not in raftq("task", "retry", left, "--dry-run").out
    for words in (("task", "retry", left, right), ("queue", "retry", queue)):
        assert "2 cancelled descendants would resume" in raftq(*words, "--dry-run").out
        assert json.loads(raftq(*words, "--dry-run", "--json").out)["resumes"] == 2
    assert "2 cancelled descendants" in raftq("task", "retry", "-q", queue, code=2).err
    assert client.task(left).state == "dead"
    assert "2 cancelled descendants" in raftq("task", "retry", left, right).err
    assert client.task(last).state == "blocked"


def test_a_discard_counts_a_join_that_another_dead_task_also_cancelled(client, raftq, queue):
    left, _, _, last = dead_group(client, queue)
    assert "2 cancelled descendants" in raftq("queue", "discard", queue, code=2).err
    assert "2 cancelled descendants will no longer" in raftq("task", "cancel", left).err
    assert not client.task(last).is_resumable
    assert raftq("queue", "discard", queue, "--yes").err == ""


def test_waiting_follows_a_replaced_call(client, http, raftq, queue):
    raftq("enqueue", queue, "x", "--debounce-key", queue, code=2)
    first = raftq("enqueue", queue, "x", "--debounce", "1h", "--debounce-key", queue).out.strip()
    options = {"debounce_key": queue, "debounce_max_ms": 1}
    body = {"tasks": [{"payload": "x", "delay_ms": DAY_MS, "options": options}]}
    newest = http(f"POST /v1/queues/{queue}/tasks", body).json["tasks"][0]["id"]
    assert http(f"GET /v1/tasks/{first}/result").json["replaced_by"] == newest
    assert newest in raftq("status", first).out
    client.ack(client.lease(queue, worker="w1", wait=30)[0].token, b"indexed")
    assert "indexed" in raftq("status", first, "--wait", "30s").out


def test_a_retry_names_the_newer_call_that_replaces_it(client, raftq, queue):
    older = client.enqueue(queue, b"old", debounce=0, debounce_key=queue).uuid
    client.fail(client.lease(queue, worker="w1", wait=30)[0].token, "outage", is_final=True)
    newer = client.enqueue(queue, b"new", debounce=0, debounce_key=queue).uuid
    shown = raftq("task", "retry", str(older))
    assert "cancelled" in shown.out and str(newer) in shown.err


def test_only_operators_signals_are_audited_and_they_displace_nothing(cluster, client, http, queue):
    ids = [each.uuid for each in client.enqueue_many(queue, [b""] * 3)]
    client.set_queue(queue, paused=True)
    client.signal(ids[0], "tick", idempotency_key="evicted with the other signals")
    for id in ids * 70:
        client.signal(id, "tick")
    send = f"POST /v1/tasks/{ids[0]}/signals"
    http(send, {"name": "approved", "value": "hunter2"})
    http(send, {"name": "paid"}, token="produce")
    changes = http("GET /v1/cluster/members/n1/changes", token="admin").json["changes"]
    assert (changes[-1]["who"], changes[-1]["what"]) == ("mail", f'id="{ids[0]}" name="approved"')
    assert [each["operation"] for each in changes[-201:]] == ["set_queue", *["signal"] * 200]


def test_a_restart_keeps_steps_attempts_and_a_cancellation_request(client, raftq, queue):
    lease = with_steps(client, queue)
    client.cancel(lease.uuid, grace="1h")
    client.enqueue(queue, b"not running")
    records, id = client.steps(lease.uuid), str(lease.uuid)
    command = "task", "restart", "--name", "fulfil", "-q", queue, "--json"
    assert totals(raftq(*command, "--running-for", "1h", "--yes")) == (0, [id])
    assert totals(raftq(*command, "--dry-run")) == (1, [])
    assert "overlap" in raftq(*command, "--yes").err
    (again,) = client.lease(queue, worker="w2", takes_steps=True, takes_failures=True)
    assert (again.uuid, again.attempt) == (lease.uuid, 1)
    after = client.steps(id)
    assert (after.steps, after.cancel_by_ms) == (records.steps, records.cancel_by_ms)
    assert "requeued" in raftq("task", "show", id).out
    assert client.ack_many([AckItem(lease.token)])[0].error_code == "lease_lost"


def test_a_restart_spares_an_attempt_that_began_during_the_question(
    client, raftq, queue, monkeypatch
):
    lease = with_steps(client, queue)

    def start_another_attempt(*_):
        client.requeue(lease.token)
        client.lease(queue, worker="w2", takes_steps=True)

    monkeypatch.setattr(actions, "_confirm", start_another_attempt)
    assert totals(raftq("task", "restart", "-q", queue, "--json")) == (0, [str(lease.uuid)])
    assert client.task(lease.uuid).state == "leased"


def test_a_restart_is_authorized_and_audited(client, http, queue):
    own, other = with_steps(client, queue), with_steps(client, new_queue())

    def restart(task, lease, token="mail"):
        return http(f"POST /v1/tasks/{task.uuid}/restart", {"token": lease.token}, token)

    assert [restart(own, own, role).status for role in ("view", "produce")] == [403, 403]
    assert restart(other, other).status == 404
    changes = [restart(own, lease).json["is_changed"] for lease in (other, own, own)]
    assert changes == [False, True, False] and client.task(other.uuid).state == "leased"
    audit = http("GET /v1/cluster/members/n1/changes", token="admin").json["changes"]
    assert [x["operation"] for x in audit if str(own.uuid) in x["what"]] == ["restart"]
