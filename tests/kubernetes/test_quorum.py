"""Roll out changes while a node is down, in a release that the released chart has installed."""

import subprocess

import pytest
from tests.kubernetes.cluster import wait_for
from tests.kubernetes.installation import CHART, NODES, TIMEOUT, Installation
from tests.support.compatibility.released import FOURTH_COMMIT
from tests.support.deployment.files import ROOT

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]


@pytest.fixture(scope="module")
def installation(namespace, tmp_path_factory):
    installation = Installation(namespace)
    installation.chart = tmp_path_factory.mktemp("released")
    export = ["git", "archive", f"{FOURTH_COMMIT}:deploy/helm/raftq"]
    archive = subprocess.check_output(export, cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=installation.chart, check=True)
    installation.helm("install", "--wait")
    installation.chart = CHART
    installation.start_client()
    return installation


def break_pod(installation, name):
    """Keep a node down until its pod is replaced. The kubelet rejects this image name."""
    cluster = installation.cluster
    cluster.kubectl("set", "image", f"pod/{name}", "raftqd=INVALID")
    cluster.kubectl(
        "wait", "--for=jsonpath={.status.readyReplicas}=2", "statefulset/raftq", TIMEOUT
    )


def pod_id(installation, name):
    return installation.pods().get(name, {}).get("metadata", {}).get("uid")


def finish_rollout(installation):
    installation.cluster.kubectl("rollout", "status", "statefulset/raftq", TIMEOUT)


def test_released_chart_stops_a_second_node_and_is_upgraded_only_when_healthy(installation):
    cluster, second = installation.cluster, pod_id(installation, "raftq-2")
    break_pod(installation, "raftq-0")
    assert "could end the quorum" in installation.try_helm("upgrade").stderr

    cluster.kubectl("rollout", "restart", "statefulset/raftq")
    wait_for(lambda: pod_id(installation, "raftq-2") != second, "the end of the second pod")
    assert installation.pods()["raftq-0"]["spec"]["containers"][0]["image"] == "INVALID"
    finish_rollout(installation)

    with installation.under_load():
        cluster.helm("upgrade", "raftq", CHART, "--reuse-values", "--wait", TIMEOUT)
    assert installation.pods()["raftq-0"]["spec"]["securityContext"]["fsGroup"] == 10001


@pytest.mark.parametrize("change", ["upgrade", "rollback", "restart"])
def test_rollout_stops_no_second_node_while_one_is_down(installation, change):
    cluster, pods = installation.cluster, installation.pod_ids()
    break_pod(installation, "raftq-0")
    if change == "upgrade":
        installation.helm("upgrade", settings={"history_days": 3})
    elif change == "rollback":
        cluster.helm("rollback", "raftq")
    else:
        cluster.kubectl("rollout", "restart", "statefulset/raftq")

    def has_waited():
        assert installation.pod_ids() == pods
        return cluster.try_kubectl("logs", "raftq-2").stdout.count("waits for raftq-0") > 4

    wait_for(has_waited, "the hook of raftq-2")
    with installation.under_load():
        assert installation.pod_ids() == pods
        installation.delete_pods("raftq-0")
        finish_rollout(installation)
    assert pods.isdisjoint(installation.pod_ids())


def test_release_whose_nodes_cannot_start_is_rolled_back(installation):
    cluster = installation.cluster
    with installation.under_load():
        assert installation.try_helm("upgrade", settings={"history_days": "many"}).returncode == 0
        wait_for(lambda: "many" in cluster.try_kubectl("logs", "raftq-2").stdout, "the error")
        cluster.helm("rollback", "raftq", "--wait", TIMEOUT)
        finish_rollout(installation)


@pytest.mark.parametrize("nodes", [NODES[1:], NODES], ids=["two", "all"])
def test_pods_that_are_deleted_together_do_not_wait_for_each_other(installation, nodes):
    installation.delete_pods(*nodes)
    installation.wait_until_ready(*NODES)
    installation.check_results()
