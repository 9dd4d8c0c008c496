"""deploy/compose.yaml matches docs/operating/deploying.md."""

from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.support.deployment.files import DEPLOY, ROOT, installed, load_yaml, passes, started_with

from raftq.node.settings import SETTINGS

COMPOSE = load_yaml(DEPLOY / "compose.yaml")
SERVICES: dict[str, dict[str, Any]] = COMPOSE["services"]
NODES = ("n1", "n2", "n3")
GROUP_1 = ("g1-n1", "g1-n2", "g1-n3")
CLIENTS = ("raftq", "worker", "producer", "add-group", "scheduled-backups")
SETUP = ("secrets", "copy-secrets", "backup-directory", "restore-backup")
CLIENT_VARIABLES = {"RAFTQ_ADDRESSES", "RAFTQ_TLS_CA", "RAFTQ_TOKEN_FILE"}


def seconds(text: str) -> float:
    assert text.endswith("s")
    return float(text.removesuffix("s"))


@pytest.mark.parametrize("node", NODES)
def test_a_node_is_watched_restarted_and_given_time_to_stop(node: str) -> None:
    service = SERVICES[node]
    assert service["healthcheck"]["test"][-1] == "raftq node ready"
    assert service["restart"] == "unless-stopped"
    assert service["init"] is True
    (drain,) = (each for each in SETTINGS if each.key == "drain_timeout_ms")
    assert seconds(service["stop_grace_period"]) * 1_000 >= 2 * int(drain.default or "0")


@pytest.mark.parametrize("node", [*NODES, *GROUP_1])
def test_a_node_has_a_volume_and_ports_of_its_own(node: str) -> None:
    volumes = SERVICES[node]["volumes"][:2]
    assert volumes == [f"{node}:/var/lib/raftq", "started:/var/lib/raftq-started"]
    assert node in COMPOSE["volumes"]
    published = [port for each in (*NODES, *GROUP_1) for port in SERVICES[each]["ports"]]
    assert len({port.split(":")[-2] for port in published}) == 2 * len(NODES + GROUP_1)
    assert all(port.startswith("${RAFTQ_PUBLISH:-127.0.0.1}:") for port in published)


@pytest.mark.parametrize("node", [*NODES, *GROUP_1])
def test_a_node_starts_secured_with_its_environment(node: str, tmp_path: Path) -> None:
    environment = {key: str(value) for key, value in SERVICES[node]["environment"].items()}
    config = started_with(environment, tmp_path)
    assert config.node_id == node and tuple(config.cluster) == (NODES if node in NODES else GROUP_1)
    assert not config.insecure
    assert config.peer_tls_ca and config.client_tls_cert and config.tokens_file
    assert config.advertised_addresses == {"native": f"{node}:7601", "http": f"{node}:7611"}
    known = {each.variable for each in SETTINGS} | CLIENT_VARIABLES
    assert set(environment) <= known


def test_one_service_builds_the_image_and_all_others_wait_for_it() -> None:
    assert [name for name, each in SERVICES.items() if "build" in each] == ["secrets"]
    for name in SERVICES.keys() - {"secrets"}:
        needs = SERVICES[name]["depends_on"]
        if name == "copy-secrets":
            assert needs["secrets"]["condition"] == "service_completed_successfully"
        else:
            assert "n1" in needs or needs["copy-secrets"]["condition"] == "service_healthy"


@pytest.mark.parametrize("service", [*NODES, *GROUP_1, *CLIENTS, *SETUP])
def test_a_container_has_no_unnecessary_privileges(service: str) -> None:
    given = SERVICES[service]
    assert given["read_only"] is True
    assert given["cap_drop"] == ["ALL"]
    assert given["security_opt"] == ["no-new-privileges:true"]
    assert "privileged" not in given
    if service in SETUP:
        assert given["cap_add"] == ["CHOWN", "DAC_OVERRIDE", "FOWNER"]
        assert given["network_mode"] == "none"
    else:
        assert "cap_add" not in given


def test_only_nodes_and_their_setup_run_unless_a_profile_is_asked_for() -> None:
    default = {name for name, each in SERVICES.items() if "profiles" not in each}
    assert default == {"secrets", "copy-secrets", *NODES}


def test_the_second_group_has_its_own_volumes_and_is_added_once_all_nodes_are_healthy() -> None:
    job = SERVICES["add-group"]
    assert job["command"] == ["raftq", "group", "add", ",".join(f"{x}:7601" for x in GROUP_1)]
    assert job["depends_on"] == {x: {"condition": "service_healthy"} for x in (*NODES, *GROUP_1)}
    for node in GROUP_1:
        assert SERVICES[node]["profiles"] == job["profiles"]
        assert SERVICES[node]["volumes"][0] == f"{node}:/var/lib/raftq"


def test_the_example_program_is_where_compose_looks_for_it() -> None:
    for role in ("worker", "producer"):
        file, inside, _ = SERVICES[role]["volumes"][0].split(":")
        assert SERVICES[role]["command"] == ["python3", inside, role]
        assert (DEPLOY / file).is_file()


def test_docker_compose_reads_the_same_project_in_the_root_and_in_deploy() -> None:
    command = (installed("docker-compose"), "--profile=groups", "config")
    assert passes(*command, cwd=ROOT) == passes(*command, cwd=DEPLOY)


@pytest.mark.parametrize(("limit", "expected"), [("", {"0"}), ("1G", {"1G", "1073741824"})])
def test_nodes_have_a_memory_limit_only_if_it_is_set(limit: str, expected: set[str]) -> None:
    command = ("env", f"RAFTQ_MEMORY_LIMIT={limit}", installed("docker-compose"), "config")
    services = yaml.safe_load(passes(*command, cwd=DEPLOY))["services"]
    assert {str(services[node].get("mem_limit", 0)) for node in NODES} <= expected
