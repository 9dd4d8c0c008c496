"""Every node reports a queue's demand, and the KEDA example reads it from a real cluster."""

import json
import time
from urllib.parse import urlsplit

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from tests.support.deployment.files import DEPLOY, installed, load_manifests, next_to_python, passes
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import call, new_queue, wait_until
from tests.support.real_nodes.secured import token_line

from raftq.client import Client
from raftq.local_cluster import LocalCluster

KEDA = DEPLOY / "kubernetes" / "keda"
BY_HTTP, AUTHENTICATION = yaml.safe_load_all((KEDA / "scaled-object.yaml").read_text())
BY_PROMETHEUS = yaml.safe_load((KEDA / "scaled-object-prometheus.yaml").read_text())
WORKER = yaml.safe_load((KEDA / "worker.yaml").read_text())
DEMAND, AGE = "raftq_queue_demand", "raftq_queue_oldest_ready_age_seconds"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The queue of the example has three ready tasks, two leased ones and a scheduled one."""
    directory = tmp_path_factory.mktemp("autoscaling")
    scaler = token_line("scaler", "scaler") + ":role=view:queue=mail"
    (directory / "tokens").write_text(f"{token_line('admin', 'admin')}\n{scaler}\n")
    with LocalCluster(directory, settings={"tokens-file": str(directory / "tokens")}) as running:
        enqueue(running, "mail", {}, {}, {}, {}, {}, {"delay_ms": 3_600_000})
        lease(running, "mail", 2)
        yield running


def http(node, method, path, body=None, token="admin"):
    answer = call(node, method, path, body, {"Authorization": f"Bearer {token}"})
    assert answer.status in (200, 201), answer.body
    return answer


def enqueue(cluster, queue, *tasks):
    http(cluster.nodes[0], "POST", f"/v1/queues/{queue}/tasks", {"tasks": tasks})


def lease(cluster, queue, count):
    body = {"worker": "w", "count": count, "lease_ms": 3_600_000}
    http(cluster.nodes[0], "POST", f"/v1/queues/{queue}/leases", body)


def leader_of(cluster):
    with Client(cluster.addresses, token="admin") as client:
        client.queue("mail")  # A linearizable read waits for a leader.
        leader = client.cluster().leader
    return next(each for each in cluster.nodes if each.id == leader)


def samples(cluster, query=""):
    """Scrape every node, and return (node, sample) pairs."""
    leader_of(cluster)
    pages = {x.id: http(x, "GET", f"/metrics{query}").body.decode() for x in cluster.nodes}
    return [
        (node, sample)
        for node, page in pages.items()
        for family in text_string_to_metric_families(page)
        for sample in family.samples
    ]


def scraped(cluster, name, queue, query=""):
    found = samples(cluster, query)
    return {x.value for _, x in found if (x.name, x.labels) == (name, {"queue": queue})}


def read(cluster, field, queue):
    return {http(node, "GET", f"/v1/queues/{queue}").json[field] for node in cluster.nodes}


def test_the_http_trigger_reads_ready_plus_leased_from_every_node(cluster):
    (trigger,) = BY_HTTP["spec"]["triggers"]
    url, location = urlsplit(trigger["metadata"]["url"]), trigger["metadata"]["valueLocation"]
    for node in cluster.nodes:
        assert http(node, "GET", url.path, token="scaler").json[location] == 5
    assert call(cluster.nodes[0], "GET", url.path).status == 401
    service = load_manifests()["Service", url.hostname.partition(".")[0]]
    assert {"name": "http", "port": url.port} in service["spec"]["ports"]
    assert trigger["metadata"]["authMode"] == "bearer"
    assert trigger["authenticationRef"]["name"] == AUTHENTICATION["metadata"]["name"]
    assert "token" in [each["parameter"] for each in AUTHENTICATION["spec"]["secretTargetRef"]]


def test_the_prometheus_trigger_reads_the_same_number(cluster, tmp_path):
    series = [
        {
            "series": f'{x.name}{{instance="{node}",queue="{x.labels["queue"]}"}}',
            "values": str(x.value),
        }
        for node, x in samples(cluster, "?queue=mail&queue=other")
        if set(x.labels) == {"queue"}
    ]
    query = BY_PROMETHEUS["spec"]["triggers"][0]["metadata"]["query"]
    check = {"expr": query, "eval_time": "0m", "exp_samples": [{"labels": "{}", "value": 5}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    (tmp_path / "test.yml").write_text(json.dumps({"tests": [test]}))
    passes(installed("promtool"), "test", "rules", "test.yml", cwd=tmp_path)


def test_the_triggers_match_the_worker():
    passes(next_to_python("kubernetes-validate"), "--strict", str(KEDA / "worker.yaml"))
    command = WORKER["spec"]["template"]["spec"]["containers"][0]["command"]
    options = dict(zip(command[3::2], command[4::2], strict=True))
    usage = raftq_inside("worker", "--help").out
    assert all(option in usage for option in options)
    assert options["--queue"] == "mail"
    for scaled, target in ((BY_HTTP, "targetValue"), (BY_PROMETHEUS, "threshold")):
        assert scaled["spec"]["scaleTargetRef"]["name"] == WORKER["metadata"]["name"]
        slots = int(options["--processes"]) * int(options["--concurrency"])
        assert int(scaled["spec"]["triggers"][0]["metadata"][target]) == slots


def test_a_queue_that_does_not_exist_has_no_demand(cluster):
    queue = new_queue()
    assert read(cluster, "demand", queue) == read(cluster, "oldest_ready_age_ms", queue) == {0}
    for name in (DEMAND, AGE):
        assert scraped(cluster, name, queue, f"?queue={queue}") == {0}
    assert scraped(cluster, DEMAND, queue) == set()


def test_a_paused_queue_needs_workers_only_for_its_leased_tasks(cluster):
    queue = new_queue()
    enqueue(cluster, queue, {}, {}, {})
    lease(cluster, queue, 1)
    for paused, expected in ((True, 1), (False, 3)):
        http(cluster.nodes[0], "PATCH", f"/v1/queues/{queue}/settings", {"paused": paused})
        assert read(cluster, "demand", queue) == scraped(cluster, DEMAND, queue) == {expected}


def test_parked_tasks_need_workers_as_far_as_their_limit_admits_them(cluster):
    queue = new_queue()
    http(cluster.nodes[0], "PUT", f"/v1/limits/{queue}", {"concurrency": 1})
    enqueue(cluster, queue, *[{"options": {"limit_key": queue}}] * 10)
    lease(cluster, queue, 10)
    for limit in (1, 6):
        http(cluster.nodes[0], "PUT", f"/v1/limits/{queue}", {"concurrency": limit})
        assert read(cluster, "demand", queue) == scraped(cluster, DEMAND, queue) == {limit}


def test_the_age_is_that_of_the_oldest_task_and_not_of_the_next_one(cluster):
    queue = new_queue()
    http(cluster.nodes[0], "PATCH", f"/v1/queues/{queue}/settings", {"ageing_ms": 0})
    started = time.monotonic()
    enqueue(cluster, queue, {"priority": 9})
    wait_until(
        lambda: min(read(cluster, "oldest_ready_age_ms", queue)) >= 1_000, "an old task", 60, 0.2
    )
    enqueue(cluster, queue, {"priority": 0})
    ages = {age / 1_000 for age in read(cluster, "oldest_ready_age_ms", queue)}
    for age in ages | {max(scraped(cluster, AGE, queue))}:
        assert 1 <= age <= time.monotonic() - started + 1
    lease(cluster, queue, 2)
    assert read(cluster, "oldest_ready_age_ms", queue) == scraped(cluster, AGE, queue) == {0}


def test_a_scrape_can_name_a_queue_outside_the_ranking(cluster):
    small = new_queue()
    parts = [{"queue": new_queue(), "tasks": [{}, {}]} for _ in range(200)]
    for start in range(0, 200, 50):
        http(cluster.nodes[0], "POST", "/v1/tasks", {"parts": parts[start : start + 50]})
    enqueue(cluster, small, {})
    assert scraped(cluster, DEMAND, small) == set()
    assert scraped(cluster, DEMAND, small, f"?queue={small}") == {1}
    assert read(cluster, "demand", small) == {1}


def test_a_scrape_rejects_an_invalid_queue_name(cluster):
    answer = call(
        cluster.nodes[0], "GET", "/metrics?queue=a+b", None, {"Authorization": "Bearer admin"}
    )
    answer.problem(400, "invalid_request")
