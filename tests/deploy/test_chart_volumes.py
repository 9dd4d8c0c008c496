"""The chart's init container lets a node start with an empty volume only once."""

import shutil

import pytest
from tests.support.deployment.api_server import api_server
from tests.support.deployment.chart import render


@pytest.fixture
def server(tmp_path):
    with api_server(tmp_path / "api") as running:
        yield running


@pytest.fixture
def starts(server, tmp_path):
    return lambda node, values=None: server.run_claim(render(values), node, tmp_path / node) == 0


def test_empty_volume_is_rejected_after_the_first_start(starts, tmp_path, capsys):
    assert starts("raftq-0") and starts("raftq-0")
    shutil.rmtree(tmp_path / "raftq-0")
    assert not starts("raftq-0") and not (tmp_path / "raftq-0").exists()
    assert "kubectl -n tasks patch configmap raftq-founded" in capsys.readouterr().err


def test_late_node_and_later_group_may_start_empty(starts):
    assert starts("raftq-0") and starts("raftq-1") and starts("raftq-2")
    assert starts("raftq-g1-0", {"extraGroups": [1]})


def test_permission_to_replace_applies_to_one_start_of_one_node(server, starts, tmp_path):
    for node in ("raftq-0", "raftq-1"):
        assert starts(node)
        shutil.rmtree(tmp_path / node)
    server.patch_config_map("raftq-founded", {"raftq-1": "replace"})
    assert not starts("raftq-0") and starts("raftq-1")
    shutil.rmtree(tmp_path / "raftq-1")
    assert not starts("raftq-1")


def test_config_map_of_the_released_manifests_protects_every_node(server, starts):
    server.patch_config_map("raftq-founded", {"expect-data": "true"})
    assert not starts("raftq-0")
    server.patch_config_map("raftq-founded", {"raftq-0": "replace"})
    assert starts("raftq-0") and not starts("raftq-1")


def test_node_with_data_restores_a_deleted_record(server, starts, tmp_path):
    assert starts("raftq-0")
    server.stored["configmaps"].clear()
    assert starts("raftq-0")
    shutil.rmtree(tmp_path / "raftq-0")
    assert not starts("raftq-0")


def test_additional_replicas_cannot_found_a_second_cluster(starts, capsys):
    assert starts("raftq-0") and starts("raftq-0", {"replicas": 7})
    assert not starts("raftq-6", {"replicas": 7})
    assert "replicas cannot change" in capsys.readouterr().err


@pytest.mark.parametrize("method", ["GET", "PATCH"])
def test_new_node_does_not_start_until_it_is_recorded(server, starts, method):
    server.failing_methods = {method}
    assert not starts("raftq-0") and not starts("raftq-0")
    server.failing_methods = set()
    assert starts("raftq-0")
    assert server.stored["configmaps"]["raftq-founded"]["data"]["raftq-0"] == "started"
