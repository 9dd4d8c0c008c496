"""Task names and workers over HTTP, on the leader and on a follower."""

from base64 import b64encode

import msgpack
import pytest
from tests.support.real_nodes.http_api import Api
from tests.support.real_nodes.nodes import call


@pytest.fixture
def api(node):
    return Api(node)


def test_a_call_is_enqueued_shown_found_and_counted_by_its_name(api, leader):
    name = f"invoice_{api.queue}"
    asked = {"name": name, "args": [43], "kwargs": {"pin": "1234"}, "secret": ["pin"]}
    first, second, _ = api.enqueue({"call": asked}, {"options": {"name": name}}, {})
    assert api("GET", "/v1/tasks/{id}/call", id=first) == {"call": f"{name}(43, pin=***)"}
    assert api("GET", "/v1/tasks/{id}/call", id=second) == {"call": None}
    for lease, result in zip(api.lease(count=2), (msgpack.packb({"sum": 5}), b"5"), strict=True):
        body = {"result_base64": b64encode(result).decode()}
        api("POST", "/v1/leases/{token}/ack", body, token=lease["token"])
    listed = api("GET", "/v1/newest-tasks", query=f"?name={name}&state=Done,DEAD")["tasks"]
    assert [(each["id"], each["result"], each["result_value"]) for each in listed] == [
        (second, "5", None),
        (first, None, {"sum": 5}),
    ]
    counts = {each["name"]: each for each in api("GET", "/v1/task-names")["names"]}
    assert (counts[name]["runs"], counts[name]["unfinished"]) == (2, 0)
    assert (
        f'raftq_task_runs_total{{name="{name}"}} 2.0'
        in call(leader, "GET", "/metrics").body.decode()
    )


def test_a_worker_is_listed_idle_and_busy_until_it_leaves(api, leader):
    def listed():
        return [
            each for each in api("GET", "/v1/workers")["workers"] if each["worker"] == api.queue
        ]

    about = {"host": "web1", "slots": 4, "queues": [api.queue]}
    api("POST", "/v1/workers", {"worker": api.queue, "about": about})
    assert [(each["about"], each["tasks"]) for each in listed()] == [(about, [])]
    assert b"\nraftq_worker_slots 4.0" in call(leader, "GET", "/metrics").body
    (task,) = api.enqueue({"call": {"name": "send"}})
    (lease,) = api.lease(worker=api.queue)
    (held,) = listed()[0]["tasks"]
    assert (held["id"], held["name"]) == (task, "send")
    assert held["leased_at_ms"] == api.task(task)["leased_at_ms"]
    api("POST", "/v1/leases/{token}/ack", {}, token=lease["token"])
    api("POST", "/v1/workers", {"worker": api.queue, "is_leaving": True})
    assert listed() == []


def test_a_queue_is_deleted_once_nothing_needs_it(api):
    def is_listed():
        return api.queue in [each["queue"] for each in api("GET", "/v1/queues")["queues"]]

    (task,) = api.enqueue({})
    assert api.raw("DELETE", f"/v1/queues/{api.queue}").status == 409
    api("POST", "/v1/tasks/{id}/cancel", id=task)
    assert api("DELETE", "/v1/queues/{queue}")["is_changed"]
    assert not is_listed()
    assert api.task(task)["queue"] == api.queue
    api.enqueue({})
    assert is_listed()


def test_a_schedule_accepts_common_field_aliases(api):
    body = {"queue": api.queue, "call": {"name": "f"}, "cron": "@daily", "paused": True}
    path = "/v1/schedules/{name}"
    api("PUT", path, {**body, "tz": "Europe/Vienna", "catch_up": "all"}, name=api.queue)
    kept = api("GET", path, name=api.queue)["schedule"]
    api("DELETE", path, name=api.queue)
    assert (kept["cron"], kept["timezone"], kept["missed"]) == ("0 0 * * *", "Europe/Vienna", "all")


@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("/v1/queues/my%20queue", None, "letters (A to Z)"),
        ("/v1/tasks?queue=my%20queue", None, "letters (A to Z)"),
        ("/v1/tasks?state=failed", None, "dead"),
        ("/v1/tasks", {"parts": [{"queue": "my queue", "tasks": [{}]}]}, "letters (A to Z)"),
        ("/v1/queues/q/tasks", {"tasks": [{"countdown": 5}]}, "`delay_ms`"),
        ("/v1/queues/q/tasks", {"tasks": [{"payload": "", "call": {"name": "f"}}]}, "not both"),
    ],
)
def test_validation_errors_are_readable(leader, path, body, words):
    answer = call(leader, "POST" if body else "GET", path, body)
    assert answer.status == 400
    assert words in answer.json["detail"] and "^" not in answer.json["detail"]
