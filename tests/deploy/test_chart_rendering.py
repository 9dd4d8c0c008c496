"""The Helm chart renders valid objects that fit together, and rejects bad values."""

import json
import re
import subprocess
import tomllib

import kubernetes_validate
import pytest
import yaml
from tests.support.deployment import manifests, validate_custom
from tests.support.deployment.chart import (
    CHART,
    arguments_of,
    environment_of,
    helm,
    pod_templates,
    render,
)
from tests.support.deployment.files import DEPLOY, ROOT, installed, load_yaml, passes, started_with

EVERYTHING = load_yaml(ROOT / "tests/deploy/values/everything.yaml")
VALUES = {
    "default": {},
    "everything": EVERYTHING,
    "cert-manager": {"tls": {"certManager": {"enabled": True}}, "extraGroups": [1]},
    "own issuer": {
        "tls": {"certManager": {"enabled": True, "issuerRef": {"name": "company"}}},
        "replicas": 1,
        "antiAffinity": "preferred",
        "resources": None,
        "jobs": {"resources": None},
        "networkPolicy": {"enabled": False},
        "backup": {"enabled": True, "existingClaim": "shared"},
    },
    "maintenance": {"maintenance": [0], "extraGroups": [1], "backup": {"enabled": True}},
}
each_value_set = pytest.mark.parametrize("values", VALUES.values(), ids=VALUES)


def rendered_resources():
    """Return the distinct objects of all sets of values."""
    objects = [x for values in VALUES.values() for x in render(values).values()]
    return list({json.dumps(x): x for x in objects}.values())


def selects(selector, template):
    return selector.items() <= template["metadata"]["labels"].items()


def names_of(objects, wanted):
    return {name for kind, name in objects if kind == wanted}


@each_value_set
def test_helm_lint_passes(values):
    done = helm("lint", "--strict", CHART, values=values)
    assert done.returncode == 0, done.stdout + done.stderr


def test_built_in_resources_match_the_schemas_of_kubernetes():
    resources = [x for x in rendered_resources() if x["apiVersion"] not in validate_custom.MODULES]
    assert {"StatefulSet", "Job", "CronJob", "Deployment", "Pod"} <= {x["kind"] for x in resources}
    for resource in resources:
        kubernetes_validate.validate(resource, "1.34", strict=True)


@pytest.mark.slow
def test_custom_resources_match_the_schemas_of_their_operators():
    python = ROOT / ".venv-crds/bin/python"
    if not python.exists():
        pytest.skip("the schemas are not installed (make crd-schemas)")
    resources = [x for x in rendered_resources() if x["apiVersion"] in validate_custom.MODULES]
    command = [python, "-I", validate_custom.__file__]
    done = subprocess.run(command, input=json.dumps(resources), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert set(done.stdout.split()) == {
        "Certificate", "Issuer", "PrometheusRule", "ScaledObject", "ServiceMonitor",
        "TriggerAuthentication",
    }  # fmt: skip


@each_value_set
def test_every_pod_meets_pod_security_restricted(values):
    for template in pod_templates(render(values)).values():
        pod = template["spec"]
        assert not {"hostNetwork", "hostPID", "hostIPC"} & set(pod)
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["securityContext"]["runAsUser"] > 0
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        for volume in pod.get("volumes", []):
            assert set(volume) - {"name"} <= {
                "emptyDir", "secret", "projected", "persistentVolumeClaim",
            }  # fmt: skip
        for container in pod.get("initContainers", []) + pod["containers"]:
            assert container["securityContext"]["allowPrivilegeEscalation"] is False
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_only_a_workers_own_id_remains_if_the_platform_assigns_them():
    ids = dict.fromkeys(["runAsUser", "runAsGroup", "fsGroup"])
    worker = {"image": "x", "app": "x", "keda": {"enabled": True}}
    workers = {"w" * 47: worker, "own": worker | {"runAsUser": 7}}
    objects = render(EVERYTHING | {"podSecurityContext": ids, "workers": workers})
    for (_, name), pod in pod_templates(objects).items():
        fixed = [value for key, value in pod["spec"]["securityContext"].items() if key in ids]
        assert fixed == ([7, 7, 7] if name.startswith("own") else []) and len(name) <= 63


@each_value_set
def test_helm_owns_neither_secrets_nor_the_record_of_started_nodes(values):
    assert not {"Secret", "ConfigMap"} & {kind for kind, _ in render(values)}


def test_selectors_match_only_the_pods_of_their_own_workload():
    objects = render(EVERYTHING)
    templates = pod_templates(objects)
    for (kind, name), resource in objects.items():
        spec = resource.get("spec", {})
        if selector := spec.get("selector") or spec.get("podSelector"):
            labels = selector.get("matchLabels", selector)
            selected = [key[1] for key, pod in templates.items() if selects(labels, pod)]
            assert selected == ([] if kind == "ServiceMonitor" else [name.removesuffix("-nodes")])


def test_restricted_client_ports_admit_every_pod_of_the_release():
    objects = render(EVERYTHING)
    for name in ("raftq", "raftq-g1", "raftq-g3"):
        _, clients = objects["NetworkPolicy", name]["spec"]["ingress"]
        own, *listed = clients["from"]
        assert listed == EVERYTHING["networkPolicy"]["clients"]
        for template in pod_templates(objects).values():
            assert selects(own["podSelector"]["matchLabels"], template)
    assert "from" not in render()["NetworkPolicy", "raftq"]["spec"]["ingress"][1]


def test_nodes_accept_the_settings(tmp_path):
    pod = pod_templates(render(EVERYTHING))["StatefulSet", "raftq-g3"]["spec"]
    config = started_with(environment_of(pod["containers"][0], "raftq-g3-4"), tmp_path)
    assert len(config.cluster) == 5
    assert (config.history_days, config.snapshot_entries) == (30, 2_000_000)
    assert pod["terminationGracePeriodSeconds"] > config.drain_timeout_ms / 1_000


def test_shell_of_a_node_forwards_a_reload_and_the_exit_status():
    container = pod_templates(render())["StatefulSet", "raftq"]["spec"]["containers"][0]
    node = "trap 'sleep 0.1; exit 6' HUP; while sleep 0.5; do kill -USR1 $PPID; done"
    assert subprocess.run([*container["args"][:3], "sh", "-c", node], timeout=60).returncode == 6


def test_two_releases_in_a_namespace_share_no_name():
    values = {"extraGroups": [1], "backup": {"enabled": True}, "monitoring": {"enabled": True}}
    other = render(values, "shop")
    assert not set(other) & set(render(values))
    del other["PrometheusRule", "shop-raftq"]  # Its groups of rules have fixed names.
    assert not re.search(r"(?<!shop-)raftq-", json.dumps(list(other.values())))


def test_job_gets_a_new_name_when_its_pod_changes():
    workers = {name: x | {"image": "shop:2"} for name, x in EVERYTHING["workers"].items()}
    before = names_of(render(EVERYTHING), "Job")
    after = names_of(render(EVERYTHING | {"image": {"tag": "2"}, "workers": workers}), "Job")
    assert len(before) == len(after) > 4 and not before & after


def test_maintenance_stops_only_the_listed_group_and_the_backups():
    objects = render(VALUES["maintenance"])
    home, extra = (pod_templates(objects)["StatefulSet", x]["spec"] for x in ("raftq", "raftq-g1"))
    assert "raftqd" not in home["containers"][0]["args"]
    assert "initContainers" not in home and "livenessProbe" not in home["containers"][0]
    assert extra["containers"][0]["args"][3:] == ["raftqd", "--expect-data"]
    assert objects["CronJob", "raftq-backup"]["spec"]["suspend"] is True
    assert not any(name.startswith("raftq-backup") for name in names_of(objects, "Job"))


def test_backup_omits_the_history_if_nodes_keep_none():
    for days, expected in ((0, False), (7, True)):
        objects = render({"backup": {"enabled": True}, "settings": {"history_days": days}})
        (container,) = pod_templates(objects)["CronJob", "raftq-backup"]["spec"]["containers"]
        assert ("--history" in arguments_of(container)) == expected


@pytest.mark.parametrize(
    ("backup", "expected"),
    [
        ({}, "3h"),
        ({"schedule": "0 3 * * 0"}, 0),
        ({"alertAfter": 0}, 0),
        ({"alertAfter": "8d"}, "8d"),
    ],
)
def test_backup_alert_has_a_default_only_for_an_hourly_schedule(backup, expected):
    pod = pod_templates(render({"backup": {"enabled": True} | backup}))["CronJob", "raftq-backup"]
    assert f"--alert-after={expected}" in arguments_of(pod["spec"]["containers"][0])


def test_backup_that_never_starts_does_not_block_later_ones():
    objects = render({"backup": {"enabled": True, "timeout": "2h"}, "extraGroups": [1, 2]})
    job = objects["CronJob", "raftq-backup"]["spec"]["jobTemplate"]["spec"]
    assert job["activeDeadlineSeconds"] > 3 * 2 * 3_600


def test_cert_manager_lists_an_extra_address_as_an_address():
    tls = {"certManager": {"enabled": True}, "extraHosts": ["10.0.0.1", "queue.example.org"]}
    objects = render({"tls": tls})
    certificate = objects["Certificate", "raftq-0"]["spec"]
    assert "10.0.0.1" in set(certificate["ipAddresses"]) - set(certificate["dnsNames"])
    assert "queue.example.org" in certificate["dnsNames"]


def test_cert_manager_issues_the_certificate_that_each_node_mounts():
    objects = render(VALUES["cert-manager"])
    issued = {
        x["spec"]["secretName"]: x["spec"] for x in objects.values() if "uris" in x.get("spec", {})
    }
    for group in ("raftq", "raftq-g1"):
        pod = pod_templates(objects)["StatefulSet", group]["spec"]
        files = {
            f"/run/raftq/nodes/{item['path']}": (source["secret"]["name"], item["key"])
            for source in pod["volumes"][1]["projected"]["sources"]
            for item in source["secret"]["items"]
        }
        for node in (f"{group}-{number}" for number in range(3)):
            environment = environment_of(pod["containers"][0], node)
            secret, key = files[environment["RAFTQ_PEER_TLS_CERT"]]
            assert key == "tls.crt"
            assert files[environment["RAFTQ_PEER_TLS_KEY"]] == (secret, "tls.key")
            assert files[environment["RAFTQ_PEER_TLS_CA"]] == (secret, "ca.crt")
            certificate = issued[secret]
            assert certificate["uris"] == [f"raftq://node/{node}"]
            advertised = environment["RAFTQ_ADVERTISE_NATIVE"].partition(":")[0]
            assert {advertised, "localhost"} <= set(certificate["dnsNames"])
            assert ("Issuer", certificate["issuerRef"]["name"]) in objects
    assert "raftq.tasks.svc" in issued["raftq-0-tls"]["dnsNames"]


def test_service_monitors_scrape_each_node_once_with_its_group():
    objects = render(EVERYTHING)
    for name, group in (("raftq", None), ("raftq-g1", "1"), ("raftq-g3", "3")):
        spec = objects["ServiceMonitor", name]["spec"]
        services = [objects["Service", service] for service in names_of(objects, "Service")]
        selected = [x for x in services if selects(spec["selector"]["matchLabels"], x)]
        assert [x["metadata"]["name"] for x in selected] == [f"{name}-nodes"]
        (endpoint,) = spec["endpoints"]
        labels = {x["targetLabel"]: x.get("replacement") for x in endpoint["relabelings"]}
        assert (labels["job"], labels.get("group")) == ("tasks/raftq", group)
        assert {"mail", "mail.bulk", "images"} <= set(endpoint["params"]["queue"])


def test_alerts_are_the_shared_ones_restricted_to_the_release(tmp_path):
    rendered = render(EVERYTHING)["PrometheusRule", "raftq"]["spec"]
    (tmp_path / "alerts.yml").write_text(yaml.safe_dump(rendered))
    passes(installed("promtool"), "check", "rules", "alerts.yml", cwd=tmp_path)
    shared = load_yaml(DEPLOY / "prometheus/alerts.yml")
    for rule in (rule for group in rendered["groups"] for rule in group["rules"]):
        assert not re.search(r'\b(raftq_\w+|up)\b(?!{job="tasks/raftq")', rule["expr"])
    for rule in (
        rule for x in (rendered, shared) for group in x["groups"] for rule in group["rules"]
    ):
        rule["expr"] = re.sub(r'job="[\w/]+",?', "", rule["expr"]).replace("{}", "")
    assert rendered == shared


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replicas": 2}, "replicas is 2; expected 1, 3, 5 or 7"),
        ({"replica": 3}, "replica"),
        ({"extraGroups": [0]}, "extraGroups"),
        ({"extraGroups": [1], "retiredGroups": [1]}, "both extraGroups and retiredGroups"),
        ({"maintenance": [1]}, "maintenance lists group 1"),
        ({"settings": {"expect_data": False}}, "settings.expect_data cannot be set"),
        ({"settings": {"insecure": True}}, "settings.insecure cannot be set"),
        ({"storage": {"size": "20"}}, "size"),
        ({"backup": {"keep": 0}}, "keep"),
        ({"fullnameOverride": "Queue"}, "invalid name"),
        ({"workers": {"mail": {"app": "mail:app"}}}, "workers.mail needs image and app"),
        ({"workers": {"w" * 48: {"image": "x", "app": "x", "keda": {"enabled": True}}}}, "KEDA"),
        ({"tokens": {"raftq-ca": {"role": "view"}}}, "the Secret raftq-ca would have two uses"),
    ],
)
def test_bad_value_is_rejected(values, message):
    done = helm("template", "raftq", CHART, values=values)
    assert done.returncode != 0 and message in done.stderr


def test_generated_files_are_current():
    generated = manifests.generate()
    assert set((DEPLOY / "kubernetes").rglob("*.yaml")) <= set(generated)
    for path, content in generated.items():
        assert path.read_text() == content, "run `make manifests`"


def test_chart_has_the_version_of_the_package():
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = load_yaml(CHART / "Chart.yaml")
    assert chart["version"] == chart["appVersion"] == version
