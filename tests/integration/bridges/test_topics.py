"""Topics, the key-value store and expiring queues, on real nodes and in `App.testing()`."""

import json
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from datetime import date
from urllib.request import Request, urlopen

import pytest
from tests.support.real_nodes.clusters import raftq_inside, wait_until

from raftq import App, Secret
from raftq.app.errors import InvalidTask
from raftq.client import InvalidRequest
from raftq.protocol.wire.envelope import call_text


@pytest.mark.parametrize("nodes", [3])
def test_each_listener_runs_once_though_the_leader_dies(project):
    project.save(
        "shop.py",
        """
from raftq import App

app = App()

@app.task(on="orders.created", queue="mail")
def thank(order: int) -> str:
    return f"thanks for {order}"

@app.task(on="orders.*", queue="books", max_attempts=20)
def record(order: int) -> str:
    return f"recorded {order}"

@app.task(on=["orders.created", "#.created"], queue="mail", execution="process")
def double(order: int) -> int:
    return 2 * order
""",
    )
    source = project.directory / "shop.py"
    source.write_text(source.read_text().replace("App()", f"App({project.url!r})"))
    project.client.bind("mail", "old", name="gone")
    project.client.bind("moved", "old", name="thank")
    project.start("raftq worker shop:app")
    wait_until(lambda: "unbind moved 'old' --name thank" in project.lines("log", str))
    wait_until(lambda: "raftq topic unbind mail 'old' --name gone" in project.lines("log", str))
    project.run(f"""
from shop import app
jobs = [job for n in range(20) for job in app.publish("orders.created", n)]
{project.kill_leader}
results = app.gather(jobs + app.publish("orders.created", order=20), 60)
print(len(set(results)), results[-3:])  # 63 ['recorded 20', 40, 'thanks for 20']
""")

    def shell(line):
        return raftq_inside(*line.split(), RAFTQ_ADDRESSES=project.url)

    (copy,) = json.loads(shell("topic publish orders.paid 7 --json").out)["tasks"]
    assert project.client.result(copy["id"], wait=30).result == b"\xaarecorded 7"
    assert shell("topic bind own a.#").out == "own is bound to a.#\n"
    assert "own" in (listed := shell("topic list a.b").out) and "mail" not in listed
    assert "own" in shell("topic publish a --payload x").out
    assert "like orders.*" in " ".join(shell("topic bind own a*").err.split())
    assert [shell("topic unbind own a.#").code for _ in "12"] == [0, 3]
    assert "expires-unused" in shell("queue set own --expires-unused 1h").out
    assert "expires-unused" not in shell("queue set own --expires-unused none").out


@pytest.mark.parametrize("nodes", [3])
def test_queue_expires_with_its_tasks_only_when_unused(project):
    client = project.client
    client.enqueue("held", b"")
    client.lease("held", worker="w", lease=100)
    client.set_schedule("s", "planned", b"", every="1h")
    client.enqueue_many("left", [b""] * 2_500)
    later = client.enqueue("left", b"", delay="1h")
    client.bind("left", "t")
    for name in ("held", "planned", "left", "polled"):
        client.set_queue(name, expires_unused="2s")

    def names():
        client.publish("t", b"")
        return {each.queue for each in client.queues()}

    with ThreadPoolExecutor() as pool:
        poll = pool.submit(client.lease, "polled", worker="v", wait=60)
        project.cluster.wait_leader().kill()
        wait_until(lambda: "left" not in names())
        assert names() == {"held", "planned", "polled"}
        client.enqueue("polled", b"")
        client.ack(poll.result()[0].token)
    assert client.task(later.id).state == "cancelled" and not client.bindings()
    wait_until(lambda: "polled" not in names())


@pytest.mark.parametrize("nodes", [3])
def test_key_value_store_handles_any_size_and_count_and_works_over_http(project):
    client, leader = project.client, project.cluster.wait_leader()
    follower = next(each for each in project.cluster.nodes if each is not leader)

    def http(method, path, **body):
        sent = json.dumps(body).encode() if body else None
        with urlopen(Request(f"http://{follower.http}/v1/{path}", sent, method=method)) as answer:
            return json.load(answer)

    index = http("PUT", "values/k", value="1", ttl_ms=0)["index"]
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(http, "GET", f"values/k?after={index}&wait_ms=120000")
        assert not wait([waiting], timeout=0.2).done
        assert http("POST", "values/k/add", amount=2, ttl_ms=0)["number"] == 3
        assert waiting.result(timeout=60)["values"][0]["value"] == "3"
    assert http("DELETE", "values/k")["is_changed"] and not client.values("k")
    http("POST", "queues/q/bind", pattern="a.*", options={"name": "f"})
    assert http("GET", "bindings")["bindings"][0]["options"] == {"name": "f"}
    (copy,) = http("POST", "topics/a.b/publish", task={"payload": "x"})["tasks"]
    assert client.payload(copy["id"]) == b"x"
    assert http("POST", "queues/q/unbind", pattern="a.*", name="f")["is_changed"]

    large = {key: key.encode() * 5_000_000 for key in "abc"}
    for key, value in large.items():
        client.set_value(key, value, ttl=None)
    client.set_value("short", b"", ttl=0.1)
    wait_until(lambda: not client.values("short"))
    assert client.values([*map(str, range(1_500)), *large]) == large


@dataclass
class Order:
    day: date


def test_testing_mode_supports_topics_and_expiring_queues():
    app = App()

    @app.task(on="orders.#", priority=1)
    def book(order: Order, pin: Secret[str]) -> int:
        return order.day.year

    with app.testing() as testing, testing.client() as client:
        (job,) = app.publish("orders", Order(date(2026, 1, 2)), pin="1234")
        assert [(each.name, each.priority) for each in testing.enqueued()] == [("book", 1)]
        assert "pin=***" in call_text(client.payload(job.id))
        assert testing.run_one().result == 2026
        with pytest.raises(InvalidRequest, match="for the publisher"):
            client.bind("q", "t", unique_key="k")
        client.set_queue("q", expires_unused="10s")
        task = client.enqueue("q", b"", delay="1h")
        testing.advance("9s")
        assert client.task(task.id).state == "scheduled"
        testing.advance("1s")
        assert client.task(task.id).state == "cancelled"


@pytest.mark.parametrize("options", [{"on": "orders*"}, {"on": "orders", "order_key": "{order}"}])
def test_invalid_listener_is_rejected_at_declaration(options):
    def book(order): ...

    with pytest.raises(InvalidTask, match=r"like orders\.\*|from its publisher"):
        App().task(**options)(book)
