"""Add a Raft group by an upgrade, and retire it."""

import pytest
from tests.kubernetes.cluster import wait_for

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]


def group_states(installation):
    return {
        group["group"]: group["state"] for group in installation.raftq("group", "list")["groups"]
    }


def finished_in_group(installation, number):
    return installation.raftq("task", "list", "--state=done", f"--group={number}")["tasks"]


def test_upgrades_add_and_retire_a_group(installation):
    home_pods = installation.pod_ids()
    with installation.under_load():
        installation.helm("upgrade", "--wait", "--wait-for-jobs", extraGroups=[1])
        assert group_states(installation)[1] == "open"
        wait_for(lambda: finished_in_group(installation, 1), "a finished task in the new group")

    stranding = installation.try_helm("upgrade", extraGroups=[])
    assert stranding.returncode != 0
    assert "retiredGroups" in stranding.stderr

    installation.execute("raftq", "group", "drain", "1")
    installation.execute("raftq", "group", "retire", "1")
    installation.helm("upgrade", "--wait", "--wait-for-jobs", extraGroups=[], retiredGroups=[1])
    wait_for(lambda: not installation.pods("raftq-g1"), "the end of the group's pods")
    # The results of a retired group are gone with its pods.
    installation.acknowledged.clear()
    with installation.under_load():
        assert installation.pod_ids() == home_pods
