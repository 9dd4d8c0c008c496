"""Install, restart and upgrade one release. Each test checks the tasks of the earlier ones too."""

from functools import partial

import pytest
from tests.kubernetes.cluster import wait_for
from tests.kubernetes.installation import NODES, TIMEOUT

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]


def test_one_command_installs_three_nodes_that_run_tasks(installation):
    status = installation.status()
    assert sorted(node["id"] for node in status["nodes"]) == [*NODES]
    machines = {pod["spec"]["nodeName"] for pod in installation.pods().values()}
    assert len(machines) == len(NODES) or "antiAffinity" in installation.values
    with installation.under_load():
        pass


@pytest.mark.parametrize(
    ("variable", "code"), [("RAFTQ_TOKEN_FILE", "[forbidden]"), ("RAFTQ_TLS_CA", "[no_leader]")]
)
def test_client_needs_a_token_and_tls(installation, variable, code):
    command = ["exec", "client", "--", "env", f"--unset={variable}", "raftq", "queue", "list"]
    assert code in installation.cluster.try_kubectl(*command).stderr


def test_namespace_rejects_a_pod_that_is_not_restricted(namespace):
    done = namespace.try_kubectl("run", "plain", f"--image={namespace.image}", "--dry-run=server")
    assert "violates PodSecurity" in done.stderr


def test_deleting_the_leaders_pod_loses_nothing(installation):
    with installation.under_load():
        before = installation.status()
        installation.delete_pods(before["leader"])
        installation.wait_until_ready(*NODES)
        assert installation.status()["term"] > before["term"]


def test_deleted_pod_whose_node_hangs_does_not_use_the_whole_grace_period(installation):
    suspend = "kill -STOP $(grep -l '^PPid:.1$' /proc/[0-9]*/status | cut -d/ -f3)"
    installation.execute("sh", "-c", suspend, pod="raftq-1")
    installation.cluster.kubectl("wait", "--for=condition=Ready=false", "pod/raftq-1", TIMEOUT)
    installation.delete_pods("raftq-1")
    installation.wait_until_ready(*NODES)


def test_upgrade_replaces_every_pod_and_keeps_tasks_and_credentials(installation):
    credentials = installation.credentials()
    assert {"raftq-ca", "raftq-credentials", "raftq-tokens", "raftq-operator"} <= set(credentials)
    pods = installation.pod_ids() | installation.pod_ids("load-worker")
    with installation.under_load():
        installation.helm(
            "upgrade",
            "--wait",
            "--wait-for-jobs",
            settings={"history_days": 3},
            workerDefaults={"concurrency": 8},
        )
        assert pods.isdisjoint(installation.pod_ids())
        wait_for(lambda: pods.isdisjoint(installation.pod_ids("load-worker")), "the new worker")
    assert installation.credentials() == credentials


def test_nodes_load_a_reissued_certificate_without_a_restart(installation):
    pods, host = installation.pod_ids(), "queue.example.org"
    with installation.under_load():
        installation.helm("upgrade", "--wait", "--wait-for-jobs", tls={"extraHosts": [host]})
        for node in NODES:
            wait_for(partial(has_certificate_for, installation, node, host), "the new certificate")
    assert installation.pod_ids() == pods


def has_certificate_for(installation, node, host):
    program = "import load, sys; load.print_certificate_names(*sys.argv[1:])"
    # For 30 seconds after a rollout, the DNS cache can return the address of the previous pod.
    address = installation.cluster.get("pod", node)["status"]["podIP"]
    names = installation.execute("python", "-c", program, f"{node}.raftq-nodes", address)
    return host in names.split()


def test_rollback_keeps_tasks_and_credentials(installation):
    credentials = installation.credentials()
    installation.helm("upgrade", "--wait", workerDefaults={"concurrency": 12})
    with installation.under_load():
        installation.cluster.helm("rollback", "raftq", "--wait", "--wait-for-jobs", TIMEOUT)
    assert installation.credentials() == credentials


def test_worker_that_cannot_start_does_not_replace_the_running_one(installation):
    running, worker = installation.pod_ids("load-worker"), installation.values["workers"]["load"]
    broken = {"load": worker | {"app": "load:missing"}}
    failed = installation.try_helm("upgrade", "--wait", "--timeout=30s", workers=broken)
    assert failed.returncode != 0 and "load-worker" in failed.stderr
    assert running & installation.pod_ids("load-worker")
    installation.cluster.helm("rollback", "raftq", "--wait", TIMEOUT)


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"replicas": 5}, "replicas"),
        ({"storage": {"size": "2Gi"}}, "storage.size"),
        ({"fullnameOverride": "other"}, "fullnameOverride"),
        ({"storage": {"size": "1Gi", "className": "other"}}, "storage.className"),
    ],
)
def test_upgrade_that_would_break_the_cluster_is_rejected(installation, values, named):
    before = installation.cluster.get("statefulset", "raftq")["spec"]
    done = installation.try_helm("upgrade", **values)
    assert done.returncode != 0
    assert named in done.stderr
    assert installation.cluster.get("statefulset", "raftq")["spec"] == before


def test_reinstalling_keeps_tasks_and_credentials(installation):
    with installation.under_load():
        credentials, cluster_id = installation.credentials(), installation.status()["cluster_id"]
    installation.uninstall()
    installation.helm("install", "--wait", "--wait-for-jobs")
    with installation.under_load():
        assert installation.status()["cluster_id"] == cluster_id
    assert installation.credentials() == credentials
