"""Lose volumes, take backups and restore them, with the kind of ids that OpenShift assigns."""

import json
import re

import pytest
from tests.kubernetes.cluster import wait_for
from tests.kubernetes.installation import NODES, TIMEOUT, Installation
from tests.kubernetes.manual import commands_under

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]


@pytest.fixture(scope="module")
def installation(namespace):
    installation = Installation(namespace)
    ids = {"runAsUser": 54321, "runAsGroup": 0, "fsGroup": 54321}
    installation.helm("install", "--wait", podSecurityContext=ids)
    installation.start_client()
    for pod in ("raftq-0", "deployment/load-worker"):
        assert installation.execute("id", pod=pod).startswith("uid=54321 gid=0(")
    return installation


def lose_volumes(installation, *nodes):
    """Delete the nodes' claims and pods, so that the StatefulSet creates empty ones."""
    claims = [f"persistentvolumeclaim/storage-{node}" for node in nodes]
    installation.cluster.kubectl("delete", *claims, "--wait=false")
    installation.delete_pods(*nodes)


def rejection_of(installation, node):
    """Wait until a pod's init container has failed, and return its message."""
    messages = []

    def has_failed():
        status = installation.pods().get(node, {}).get("status", {})
        for container in status.get("containerStatuses", []):
            assert "waiting" in container["state"], f"{node} has started with an empty volume"
        for container in status.get("initContainerStatuses", []):
            ended = container["state"].get("terminated") or container["lastState"].get("terminated")
            if ended and ended["exitCode"] != 0:
                messages.append(ended["message"])
        return bool(messages)

    wait_for(has_failed, f"the init container of {node} to fail")
    return messages[0]


def is_eviction_allowed(cluster, pod):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    url = f"/api/v1/namespaces/{cluster.namespace}/pods/{pod}/eviction?dryRun=All"
    done = cluster.try_kubectl("create", f"--raw={url}", "--filename=-", stdin=json.dumps(eviction))
    assert done.returncode == 0 or "disruption budget" in done.stderr, done.stderr
    return done.returncode == 0


def test_node_with_a_lost_volume_waits_for_permission_and_copies_the_data(installation, checkout):
    cluster = installation.cluster
    with installation.under_load():
        lose_volumes(installation, "raftq-1")
        assert "is empty" in rejection_of(installation, "raftq-1")
        assert not is_eviction_allowed(cluster, "raftq-0")

        (replacement,) = commands_under("Replace a lost volume")
        cluster.shell(replacement, checkout)
        installation.wait_until_ready("raftq-1")
        wait_for(
            lambda: not any(node["trouble"] for node in installation.status()["nodes"]),
            "the end of the probation",
        )
        wait_for(lambda: is_eviction_allowed(cluster, "raftq-0"), "the disruption budget")
        # The results must now come from the node that has copied them.
        installation.execute("raftq", "cluster", "transfer-leader", "raftq-1")
    assert installation.status()["leader"] == "raftq-1"


def test_scheduled_backup_restores_a_cluster_that_has_lost_all_volumes(installation, checkout):
    cluster = installation.cluster
    backup = {"enabled": True, "size": "1Gi", "schedule": "* * * * *"}
    installation.helm("upgrade", "--wait", "--wait-for-jobs", backup=backup)
    with installation.under_load():
        cluster_id = installation.status()["cluster_id"]
    wait_for_scheduled_backup(cluster)

    lose_volumes(installation, *NODES)
    for node in NODES:
        assert "is empty" in rejection_of(installation, node)

    restore_newest_backup(installation, checkout, cluster_id)
    installation.wait_until_ready(*NODES)

    assert installation.status()["cluster_id"] != cluster_id
    with installation.under_load():
        pass


def test_reinstalled_chart_keeps_and_restores_the_backups_of_the_lost_cluster(
    installation, checkout
):
    cluster = installation.cluster
    backup = {"enabled": True, "size": "1Gi", "schedule": "* * * * *", "keep": 1}
    installation.helm("upgrade", "--wait", "--wait-for-jobs", backup=backup)
    with installation.under_load():
        lost_id = installation.status()["cluster_id"]
    wait_for_scheduled_backup(cluster)

    installation.uninstall()
    claims = [f"persistentvolumeclaim/storage-{node}" for node in NODES]
    cluster.kubectl("delete", "pod/client", "configmap/raftq-founded", *claims, TIMEOUT)
    cluster.kubectl("delete", "secrets", "--all")
    backup |= {"existingClaim": "raftq-backups"}
    installation.helm("install", "--wait", "--wait-for-jobs", backup=backup)
    installation.start_client()
    empty_id = installation.status()["cluster_id"]
    wait_for_scheduled_backup(cluster)

    backups = restore_newest_backup(installation, checkout, lost_id)
    assert [backup["cluster_ids"] for backup in backups[-2:]] == [[lost_id], [empty_id]]
    installation.wait_until_ready(*NODES)
    with installation.under_load():
        (deletion,) = commands_under("Back up")
        created = cluster.shell(
            re.sub(r"/backups/\S+Z", backups[-1]["directory"], deletion), checkout
        )
        cluster.kubectl("wait", "--for=condition=Complete", created.split()[0], TIMEOUT)


def wait_for_scheduled_backup(cluster):
    """Wait for a Job that the CronJob creates from now on."""

    def scheduled_jobs():
        return {
            job["metadata"]["name"]: job["status"].get("succeeded")
            for job in cluster.get("jobs")["items"]
            for owner in job["metadata"].get("ownerReferences", [])
            if owner["name"] == "raftq-backup"
        }

    earlier = scheduled_jobs()
    wait_for(
        lambda: any(done for name, done in scheduled_jobs().items() if name not in earlier),
        "a scheduled backup",
    )


def restore_newest_backup(installation, checkout, cluster_id):
    """Restore the newest backup of a cluster, and return the list that it was chosen from."""
    cluster = installation.cluster
    start, copy, restore, finish = commands_under("Restore a backup")
    cluster.shell(start, checkout)
    for pod in (*NODES, "raftq-backups"):
        installation.wait_until_running(pod)

    listing = cluster.shell(f"{copy.splitlines()[0]} --json", checkout)
    backups = [json.loads(line) for line in listing.splitlines()]
    newest = max(x["directory"] for x in backups if x["cluster_ids"] == [cluster_id])
    report = installation.raftq("backup", "verify", f"{newest}/raftq.backup", pod="raftq-backups")
    assert report["queues"]["load"]["done"] == len(installation.acknowledged)
    cluster.shell(re.sub(r"/backups/\S+Z", newest, copy), checkout)

    hashes = re.findall(r"state_hash +(\w+)", cluster.shell(restore, checkout))
    assert hashes == [hashes[0]] * len(NODES)
    cluster.shell(finish, checkout)
    return backups
