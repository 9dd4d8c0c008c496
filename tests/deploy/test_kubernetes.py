"""The plain manifests preserve the quorum, and apply to an installation from released ones."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support.compatibility.released import THIRD_COMMIT
from tests.support.deployment.chart import NAMESPACE, arguments_of, environment_of, objects_of
from tests.support.deployment.files import (
    DEPLOY,
    ROOT,
    load_manifests,
    load_yaml,
    next_to_python,
    passes,
    started_with,
)

MANIFESTS = load_manifests()
STATEFUL_SET: dict[str, Any] = MANIFESTS[("StatefulSet", "raftq")]["spec"]
POD: dict[str, Any] = STATEFUL_SET["template"]["spec"]
CONTAINER: dict[str, Any] = POD["containers"][0]
LABELS = {"app.kubernetes.io/name": "raftq"}
NODES = [f"raftq-{number}" for number in range(STATEFUL_SET["replicas"])]
GROUPS = DEPLOY / "kubernetes" / "groups"
GROUP_1 = list(yaml.safe_load_all((GROUPS / "group-1.yaml").read_text()))


def environment(pod: str) -> dict[str, str]:
    return environment_of(CONTAINER, pod)


def test_the_manifests_are_valid_for_the_api() -> None:
    files = [str(path) for path in sorted((DEPLOY / "kubernetes").glob("*.yaml"))]
    files += [str(path) for path in sorted(GROUPS.glob("*.yaml"))]
    output = passes(next_to_python("kubernetes-validate"), "--strict", *files)
    assert output.count("passed for resource") == len(MANIFESTS) + len(GROUP_1) + 1


def test_the_manifests_contain_no_secret() -> None:
    for path in (DEPLOY / "kubernetes").rglob("*.yaml"):
        text = path.read_text()
        assert "Secret" not in {kind for kind, _ in objects_of(text)}
        assert "-----BEGIN" not in text and "rq_" not in text


def immutable_part(resource: dict[str, Any]) -> object:
    """Return what Kubernetes does not let `kubectl apply` change, and the Secrets that are used."""
    spec = resource["spec"]
    fields = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates", "clusterIP")
    volumes = spec.get("template", {}).get("spec", {}).get("volumes", [])
    secrets = [volume["secret"] for volume in volumes if "secret" in volume]
    return [spec.get(x) for x in fields], [(x["secretName"], x.get("items")) for x in secrets]


@pytest.mark.parametrize(
    "name", ["statefulset.yaml", "services.yaml", "groups/group-1.yaml", "keda/worker.yaml"]
)
def test_released_objects_keep_their_files_immutable_fields_and_secrets(name: str) -> None:
    command = ["git", "show", f"{THIRD_COMMIT}:deploy/kubernetes/{name}"]
    released = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if released.returncode:
        pytest.skip(f"the history is incomplete: {released.stderr}")
    current = objects_of((DEPLOY / "kubernetes" / name).read_text())
    for key, resource in objects_of(released.stdout).items():
        assert immutable_part(current[key]) == immutable_part(resource)


def test_an_extra_group_differs_from_the_home_group_only_in_its_names() -> None:
    text = json.dumps(GROUP_1)
    as_home = json.loads(text.replace("raftq-g1", "raftq"))
    assert as_home == [MANIFESTS[each["kind"], each["metadata"]["name"]] for each in as_home]
    missing = set(MANIFESTS) - {(each["kind"], each["metadata"]["name"]) for each in as_home}
    assert {key for key in missing if key[1] != "raftq-setup"} == {("Service", "raftq")}
    text = text.replace('"app.kubernetes.io/part-of": "raftq"', "")
    for name in ('"raftq"', "raftq-nodes", "raftq-founded", "raftq-credentials", "raftq-0"):
        assert name not in text, "no selector or resource may be shared with the home group"


def test_the_job_adds_the_addresses_that_the_extra_group_advertises() -> None:
    pod = load_yaml(GROUPS / "add-group-1.yaml")["spec"]["template"]["spec"]
    (job,) = pod["containers"]
    advertised = ",".join(environment(each)["RAFTQ_ADVERTISE_NATIVE"] for each in NODES)
    assert arguments_of(job)[3:] == ["add-group", "1", advertised.replace("raftq", "raftq-g1")]
    assert (job["image"], job["securityContext"]) == (
        CONTAINER["image"],
        CONTAINER["securityContext"],
    )


def test_yamllint_has_no_complaint_about_any_yaml_file() -> None:
    passes(next_to_python("yamllint"), "-s", "-c", str(DEPLOY / "yamllint.yaml"), "deploy")


def test_nodes_start_together_and_find_each_other_before_they_are_ready() -> None:
    assert STATEFUL_SET["podManagementPolicy"] == "Parallel"
    headless = MANIFESTS[("Service", STATEFUL_SET["serviceName"])]["spec"]
    assert headless["clusterIP"] == "None"
    assert headless["publishNotReadyAddresses"] is True
    assert "publishNotReadyAddresses" not in MANIFESTS[("Service", "raftq")]["spec"]


def test_a_drain_evicts_one_node_at_a_time() -> None:
    budget = MANIFESTS[("PodDisruptionBudget", "raftq")]["spec"]
    assert budget["maxUnavailable"] == 1
    rules = POD["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rules[0]["topologyKey"] == "kubernetes.io/hostname"
    selectors = [
        budget["selector"]["matchLabels"],
        rules[0]["labelSelector"]["matchLabels"],
        STATEFUL_SET["selector"]["matchLabels"],
        *(each["spec"]["selector"] for (kind, _), each in MANIFESTS.items() if kind == "Service"),
    ]
    assert all(selector == LABELS for selector in selectors)
    assert LABELS.items() <= STATEFUL_SET["template"]["metadata"]["labels"].items()


def test_every_pod_starts_secured_as_a_member_with_its_own_key(tmp_path: Path) -> None:
    items = POD["volumes"][1]["secret"]["items"]
    files = {each["path"]: each["key"] for each in items}
    for pod in NODES:
        config = started_with(environment(pod), tmp_path)
        assert config.node_id == pod and list(config.cluster) == NODES
        assert config.cluster[pod] == (f"{pod}.{STATEFUL_SET['serviceName']}", 7621)
        assert config.advertised_addresses["native"] == f"{pod}.raftq-nodes.{NAMESPACE}.svc:7601"
        assert config.peer_tls_ca and config.client_tls_cert and config.tokens_file
        assert not config.insecure
        assert environment(pod)["RAFTQ_PEER_TLS_KEY"] == f"/run/raftq/nodes/{pod}/node.key"
        assert files[f"{pod}/node.key"] == f"{pod}.key"
        assert files[f"{pod}/node.crt"] == f"{pod}.crt"
        assert files[f"{pod}/ca.crt"] == "ca.crt"
    assert not any("ca.key" in each for pair in files.items() for each in pair)
    assert {"name": "credentials", "mountPath": "/run/raftq/nodes", "readOnly": True} in CONTAINER[
        "volumeMounts"
    ], "a mount with subPath is never refreshed"


def test_probes_ask_the_port_that_serves_http_and_liveness_needs_no_majority() -> None:
    ports = {each["name"]: each["containerPort"] for each in CONTAINER["ports"]}
    assert ports == {"native": 7601, "http": 7611, "peer": 7621}
    for probe, path in (("startup", "/livez"), ("liveness", "/livez"), ("readiness", "/readyz")):
        assert CONTAINER[f"{probe}Probe"]["httpGet"] == {
            "path": path, "port": "http", "scheme": "HTTPS",
        }  # fmt: skip


def test_a_pod_has_time_to_hand_over_and_no_unnecessary_privileges() -> None:
    pause = int(CONTAINER["lifecycle"]["preStop"]["exec"]["command"][2].split()[1])
    drain_seconds = 10
    assert POD["terminationGracePeriodSeconds"] >= pause + 2 * drain_seconds
    assert POD["securityContext"]["runAsNonRoot"] is True
    assert POD["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert POD["automountServiceAccountToken"] is False
    rights = CONTAINER["securityContext"]
    assert rights["readOnlyRootFilesystem"] is True
    assert rights["allowPrivilegeEscalation"] is False
    assert rights["capabilities"] == {"drop": ["ALL"]}
    user = POD["securityContext"]["runAsUser"]
    assert f"USER {user}:{user}" in (ROOT / "deploy" / "Dockerfile").read_text()
