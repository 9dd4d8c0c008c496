"""A task's feed over HTTP and on the command line."""

import json
import os
import signal
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.feeds import Emitter
from tests.support.real_nodes.http_api import Api
from tests.support.real_nodes.installations import installation
from tests.support.real_nodes.nodes import call, new_queue
from tests.support.real_nodes.secured import replace, token_line
from tests.support.real_nodes.shells import Shell

from raftq import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits
from raftq.protocol.placement import in_group

ITEMS = "/v1/leases/{token}/items"


class Writer:
    """A worker in another language, which has leased a new task."""

    def __init__(self, node, **task):
        self.api = Api(node)
        (self.id,) = self.api.enqueue(task)
        self.lease()

    def lease(self):
        (lease,) = self.api.lease()
        self.token, self.position = lease["token"], lease.get("feed_position", 0)

    def emit(self, *items):
        body = {"after": self.position, "items": [*map(item_body, items)]}
        self.position = self.api("POST", ITEMS, body, token=self.token)["position"]

    def settle(self, how, **body):
        self.api("POST", f"/v1/leases/{{token}}/{how}", body, token=self.token)


def item_body(item):
    return item if isinstance(item, dict) else {"name": "token", "value": item}


@contextmanager
def stream(node, id, query="", **headers):
    with closing(HTTPConnection(node.http, timeout=60)) as connection:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request("GET", f"/v1/tasks/{id}/feed{query}", headers=named)
        yield connection.getresponse()


def events(response):
    """Yield the type, id and data of each event."""
    fields = {}
    for line in response:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        fields[name] = value
        if line == b"\n" and "data" in fields:
            yield fields.get("event", "message"), fields.get("id"), json.loads(fields["data"])
            fields = {}


def test_a_stream_has_earlier_and_live_items_and_markers_and_ends(node):
    writer = Writer(node)
    writer.emit("line\n\nbreak")
    with stream(node, writer.id) as response:
        assert response.headers["Content-Type"] == "text/event-stream"
        received = events(response)
        assert next(received)[2]["value"] == "line\n\nbreak"
        writer.settle("fail", error="once")
        writer.lease()
        restarted = {"after": 0, "items": [{"name": "lost"}]}
        call(node, "POST", ITEMS.format(token=writer.token), restarted).problem(409, "conflict")
        writer.emit({"kind": "retry", "discard_after": 0}, {"name": "n", "value": [1], "step": "s"})
        (_, _, marker), (_, id, item) = next(received), next(received)
        assert (marker["kind"], marker["step"], marker["discard_after"]) == ("retry", None, 0)
        assert (item["position"], item["name"], item["value"], item["step"]) == (3, "n", [1], "s")
        writer.settle("ack")
        ((kind, last_id, end),) = received
    assert (kind, end) == ("end", {"position": 3, "state": "done"})
    with stream(node, writer.id, Last_Event_ID=last_id) as response:
        assert response.status == 204
    with stream(node, writer.id, Last_Event_ID="the-end") as response:
        assert response.status == 400
    with stream(node, writer.id, "?after=1", Last_Event_ID=id) as response:
        assert [kind for kind, _, _ in events(response)] == ["end"]


def test_every_reader_rejects_the_cursor_of_another_task(cluster, leader):
    def run(*items):
        writer = Writer(leader)
        writer.emit(*items)
        writer.settle("ack")
        return writer.id, writer.api("GET", "/v1/tasks/{id}/items", id=writer.id)["cursor"]

    (other_id, other), (id, own) = run("a"), run("b", "c")
    with stream(leader, other_id) as response:
        assert next(events(response))[1] == other
    for cursor, status in ((other, 409), (own, 200)):
        with stream(leader, id, Last_Event_ID=cursor) as response:
            assert response.status == status
        assert call(leader, "GET", f"/v1/tasks/{id}/items?after={cursor}").status == status
    shell = Shell(cluster)
    assert "from position 0" in shell.refused("task", "follow", id, "--after", other, code=6)
    first, last = shell.words("task", "follow", id, "--json").splitlines()
    rest = shell.words("task", "follow", id, "--json", "--after", json.loads(first)["cursor"])
    assert rest.splitlines() == [last]


def test_pages_and_latest_values_are_json_and_a_repeated_emit_adds_nothing(node):
    id = f"chat/{new_queue()}"
    writer = Writer(node, id=id)
    for _ in range(2):
        writer.position = 0
        writer.emit("a", {"name": "url", "value": "u"}, "b")

    def read(what, query=""):
        return writer.api("GET", f"/v1/tasks/{{id}}/{what}", id=id, query=query)

    page = read("items", "?after=1")
    assert [item["value"] for item in page["items"]] == ["u", "b"]
    assert (page["position"], page["is_finished"]) == (3, False)
    assert {x["name"]: x["value"] for x in read("latest")["items"]} == {"token": "b", "url": "u"}
    assert [item["value"] for item in read("latest", "?name=url&wait_ms=20000")["items"]] == ["u"]
    assert read("latest", "?name=other&wait_ms=1")["items"] == []


def test_bad_requests_are_rejected_and_store_nothing(leader):
    writer = Writer(leader)
    path, large = ITEMS.format(token=writer.token), "x" * limits.FEED_ITEM_BYTES_MAX
    names = [{"name": f"n{number}"} for number in range(limits.FEED_NAMES_MAX + 1)]
    for after, items, status in [
        (1, ["a"], 409),
        (0, [], 400),
        (0, [{"value": 1}], 400),
        (0, [{"kind": "retry"}], 400),
        (0, ["a", large], 413),
        (0, [large[:-10]] * 9, 413),
        (0, names, 400),
    ]:
        answer = call(leader, "POST", path, {"after": after, "items": [*map(item_body, items)]})
        assert answer.status == status, answer.body
    assert writer.api.task(writer.id)["feed_position"] == 0
    feed = f"/v1/tasks/{writer.id}/feed"
    call(leader, "GET", f"{feed}?after=1").problem(409, "conflict")
    call(leader, "GET", f"{feed}?after=x").problem(400, "invalid_request")
    call(leader, "GET", "/v1/tasks/unknown/feed").problem(404, "unknown_task")
    writer.settle("ack")
    call(leader, "POST", path, {"after": 0, "items": [{"name": "n"}]}).problem(409, "lease_lost")


def test_the_command_line_prints_items_and_markers_and_fails_with_the_task(cluster, leader):
    writer, shell = Writer(leader), Shell(cluster)
    writer.emit("\x1b[2J", {"kind": "retry", "discard_after": 0}, {"name": "url", "value": "u"})
    lines = shell.words("task", "follow", writer.id, "--no-wait").splitlines()
    assert [line.split()[1] for line in lines] == ["token", "--", "url"]
    assert "\x1b" not in lines[0]
    writer.settle("fail", error="no", is_final=True)
    printed = shell.words("task", "follow", writer.id, "--json", "--name", "url", code=1)
    assert [json.loads(line)["position"] for line in printed.splitlines()] == [2, 3]
    assert "no task 'nothing'" in shell.refused("task", "follow", "nothing", code=3)


@pytest.mark.slow
def test_a_reader_resumes_on_another_node_and_is_not_stopped_by_an_outage(tmp_path):
    with LocalCluster(tmp_path) as cluster:
        leader = cluster.wait_leader(60)
        follower = next(node for node in cluster.nodes if node is not leader)
        writer = Writer(follower)
        writer.emit("a", "b")
        with stream(leader, writer.id) as response:
            _, last_id, _ = next(events(response))
            leader.kill()
        writer.api = Api(cluster.wait_leader(60))
        writer.emit("c")
        with stream(follower, writer.id, Last_Event_ID=last_id) as response:
            received = events(response)
            assert [next(received)[2]["value"] for _ in range(2)] == ["b", "c"]
            follower.stop()
            assert [kind for kind, _, _ in received] == ["problem"]
        (last,) = set(cluster.nodes) - {leader, follower}
        with stream(last, writer.id, "?timeout_ms=200", Accept="text/event-stream") as response:
            assert response.status == 200
            assert [kind for kind, _, _ in events(response)] == ["problem"]


def test_a_stream_needs_a_token_for_the_queue_and_ends_when_that_is_revoked(tmp_path):
    tokens = tmp_path / "tokens"
    grants = {"admin": "", "pay": ":queue=pay", "viewer": ":role=view:queue=mail"}
    lines = [f"{token_line(name, name)}{grant}\n" for name, grant in grants.items()]
    tokens.write_text("".join(lines))
    with (
        LocalCluster(tmp_path, size=1, settings={"tokens-file": str(tokens)}) as cluster,
        Client(cluster.addresses, token="admin") as client,
    ):
        node, emitter = cluster.nodes[0], Emitter(client, "mail")
        emitter.emit(b"\x01")
        id, body = emitter.id.hex(), {"after": 1, "items": [{"name": "n"}]}

        def status(token, method, path, body=None):
            return call(node, method, path, body, {"Authorization": f"Bearer {token}"}).status

        for part in ("feed", "items", "latest"):
            assert status("pay", "GET", f"/v1/tasks/{id}/{part}") == 404
        assert status("pay", "POST", ITEMS.format(token=emitter.token), body) == 409
        assert status("viewer", "POST", ITEMS.format(token=emitter.token), body) == 403
        with stream(node, id, Authorization="Bearer viewer") as response:
            received = events(response)
            assert next(received)[2]["value"] == 1
            replace(tokens, lines[0])
            os.kill(node.pid, signal.SIGHUP)
            wait_until(lambda: status("viewer", "GET", f"/v1/tasks/{id}/latest") == 401)
            emitter.emit(b"\x02")
            assert [(kind, data["code"]) for kind, _, data in received] == [
                ("problem", "forbidden")
            ]


def test_the_feed_of_another_group_is_served_there_and_relayed_to_the_dashboard(tmp_path):
    with installation(tmp_path, 2, "spread") as (home, extra), Client(home.addresses) as client:
        id = in_group(client.new_id(), 1)
        emitter = Emitter(client.group(1), "spread", id=id)
        emitter.emit(b"\x01")
        emitter.ack()
        path, node = f"v1/tasks/{id.hex()}", home.wait_leader()
        problem = call(node, "GET", f"/{path}/feed").problem(400, "invalid_request")
        assert problem["http_addresses"] == extra.wait_leader().http
        with stream(extra.wait_leader(), id.hex()) as response:
            assert [kind for kind, _, _ in events(response)] == ["message", "end"]
        assert call(node, "GET", f"/page/groups/1/{path}/items").json["items"][0]["value"] == 1
        assert Shell(home).words("task", "follow", id.hex()).split() == ["1", "token", "1"]
