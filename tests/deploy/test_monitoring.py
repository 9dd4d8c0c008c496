"""The alerts, the dashboard and the reference cover exactly the metrics of a node."""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest
from prometheus_client.parser import text_string_to_metric_families
from tests.support.deployment.files import DEPLOY, installed, load_yaml, passes
from tests.support.documentation import manual
from tests.support.real_nodes.nodes import call, new_queue
from tests.support.tls.certified import Authority

from raftq import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol import errors, limits
from raftq.protocol.fields import TaskState
from raftq.server.monitoring.metrics import _FINDINGS

PROMETHEUS = DEPLOY / "prometheus"
REFERENCE = manual.Page("reference/metrics.md").text
METRIC = re.compile(r"\b(raftq_[a-z0-9_]+)(?:\{([^}]*)\})?")
MATCHER = re.compile(r'(\w+)\s*(?:=~|!~|!=|=)\s*"([^"]*)"')
OF_THE_SCRAPE = {"job", "instance"}
"""Labels that Prometheus adds itself."""
Page = dict[str, set[str]]
"""Series → its labels."""


@pytest.fixture(scope="module")
def exposition(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The metrics of a leader with a certificate and an extra group, after some calls."""
    directory = tmp_path_factory.mktemp("metrics")
    authority = Authority(directory / "certificates")
    certificate, key = authority.issue("n1")
    files = {"ca": authority.ca, "cert": certificate, "key": key}
    settings = {f"peer-tls-{name}": str(path) for name, path in files.items()}
    with LocalCluster(directory / "nodes", size=1, settings=settings) as cluster:
        leader = cluster.wait_leader()
        path = f"/v1/queues/{new_queue()}"
        body = {"tasks": [{"call": {"name": "send"}}]}
        assert call(leader, "POST", f"{path}/tasks", body).status == 201
        leased = call(leader, "POST", f"{path}/leases", {"worker": "w"}).json["leases"]
        assert call(leader, "POST", f"/v1/leases/{leased[0]['token']}/ack", {}).status == 200
        with (
            LocalCluster(directory / "extra", size=1) as extra,
            Client(cluster.addresses) as client,
        ):
            client.add_group(extra.addresses)
        return call(leader, "GET", "/metrics").body.decode()


@pytest.fixture(scope="module")
def page(exposition: str) -> Page:
    # A healthy cluster has no samples of the findings.
    found: Page = {f"raftq_{code}": {"queue", *labels} for code, (labels, _) in _FINDINGS.items()}
    found["raftq_token_expiry_seconds"] = {"installation", "token"}  # This node has no tokens.
    for family in text_string_to_metric_families(exposition):
        for sample in family.samples:
            found.setdefault(sample.name, set()).update(sample.labels)
    return found


def rules() -> list[dict[str, Any]]:
    groups = load_yaml(PROMETHEUS / "alerts.yml")["groups"]
    return [rule for group in groups for rule in group["rules"]]


def alert_expressions() -> list[str]:
    return [rule["expr"] for rule in rules()]


def dashboard() -> dict[str, Any]:
    loaded: object = json.loads((DEPLOY / "grafana" / "raftq.json").read_text())
    return cast("dict[str, Any]", loaded)


def documented_expressions() -> list[str]:
    return manual.Page("operating/monitoring.md").blocks("promql")


def panel_expressions() -> list[str]:
    targets = [target for panel in dashboard()["panels"] for target in panel.get("targets", [])]
    queries = [each["query"] for each in dashboard()["templating"]["list"]]
    return [*(target["expr"] for target in targets), *queries]


def selectors(expressions: Iterable[str]) -> Iterator[tuple[str, dict[str, str]]]:
    """Return (metric, label → value) of each series that PromQL expressions select."""
    for expression in expressions:
        for name, matchers in METRIC.findall(expression):
            yield name, dict(MATCHER.findall(matchers))


@pytest.mark.parametrize("source", [alert_expressions, panel_expressions, documented_expressions])
def test_every_queried_metric_and_label_exists(source: Callable[[], list[str]], page: Page) -> None:
    asked = list(selectors(source()))
    assert asked
    for name, labels in asked:
        assert name in page, f"{name} is not on the page"
        assert set(labels) <= page[name] | OF_THE_SCRAPE, (name, labels)


def test_every_metric_has_a_panel_or_an_alert(page: Page) -> None:
    used = {name for name, _ in selectors([*alert_expressions(), *panel_expressions()])}
    histogram_parts = {"raftq_request_duration_seconds_sum", "raftq_request_duration_seconds_count"}
    unused = {name for name in page if not name.endswith("_created")} - used - histogram_parts
    assert not unused


def test_every_queried_code_and_state_exists() -> None:
    codes = {each.code for each in vars(errors).values() if hasattr(each, "code")} | {"ok"}
    asked = list(selectors([*alert_expressions(), *panel_expressions()]))
    assert {labels["code"] for _, labels in asked if "code" in labels} <= codes
    states = {labels["state"] for _, labels in asked if "state" in labels}
    assert states and states <= {state.value for state in TaskState}


def test_every_range_holds_two_samples_at_the_default_scrape_interval() -> None:
    """Prometheus scrapes once a minute by default, and `rate` needs two samples.

    A range of two minutes holds only one if a scrape is slightly late.
    """
    ranges = re.findall(r"\[(\w+)\]", " ".join([*alert_expressions(), *panel_expressions()]))
    assert len(ranges) > 5
    assert {each for each in ranges if not (each.endswith("m") and int(each[:-1]) >= 3)} == set()


def test_the_quota_alert_uses_the_real_limit() -> None:
    (rule,) = (each for each in rules() if each["alert"] == "RaftqNearlyFull")
    bounds = [int(number) for number in re.findall(r"> (\d+)", rule["expr"])]
    assert bounds == [limits.TASKS_LIVE_MAX * 4 // 5, limits.PAYLOAD_BYTES_LIVE_MAX * 4 // 5]


def test_the_reference_lists_exactly_the_exported_metrics(exposition: str) -> None:
    """The type lines also name the metrics that have no samples yet."""
    exported = re.findall(r"^# TYPE (\w+)(?<!_created) ", exposition, re.MULTILINE)
    assert set(re.findall(r"^\| `(raftq_\w+)", REFERENCE, re.MULTILINE)) == set(exported)


def test_the_reference_lists_exactly_the_alerts() -> None:
    listed = re.findall(r"^\| `(Raftq\w+)`", REFERENCE, re.MULTILINE)
    assert set(listed) == {each["alert"] for each in rules()}


def test_every_alert_has_a_severity_and_a_summary() -> None:
    for rule in rules():
        assert rule["labels"]["severity"] in {"page", "ticket"}
        assert rule["annotations"]["summary"]


def test_leaders_and_log_indexes_are_never_combined_across_groups() -> None:
    combined = re.findall(
        r"(?:sum|max)( by \([^)]*\))? ?\(raftq_raft_(?:is_leader|commit_index)",
        " ".join([*alert_expressions(), *panel_expressions()]),
    )
    assert len(combined) >= 5 and all("group" in labels for labels in combined)


def test_promtool_accepts_the_queries_of_the_dashboard(tmp_path: Path) -> None:
    queries = [each for each in panel_expressions() if "label_values" not in each]
    records = [
        {"record": f"panel{at}", "expr": each} for at, each in enumerate(queries) if "{" in each
    ]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "x", "rules": records}]}))
    passes(installed("promtool"), "check", "rules", "rules.yml", cwd=tmp_path)


def test_panels_have_unique_ids_and_do_not_overlap() -> None:
    panels = dashboard()["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    cells: set[tuple[int, int]] = set()
    for panel in panels:
        place = panel["gridPos"]
        taken = {
            (place["x"] + column, place["y"] + row)
            for column in range(place["w"])
            for row in range(place["h"])
        }
        assert not taken & cells and max(x for x, _ in taken) < 24, panel["title"]
        cells |= taken


def test_promtool_accepts_the_configuration_and_the_rules_fire_when_they_should() -> None:
    promtool = installed("promtool")
    passes(promtool, "check", "config", "--syntax-only", "prometheus.yml", cwd=PROMETHEUS)
    passes(promtool, "check", "rules", "--lint-fatal", "alerts.yml", cwd=PROMETHEUS)
    passes(promtool, "test", "rules", "alerts.test.yml", cwd=PROMETHEUS)
