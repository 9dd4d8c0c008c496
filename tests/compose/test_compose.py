"""Runs the compose project on a real Docker engine, and injects faults under load.

`make test-compose` runs these tests as root; `make test` does not. They are skipped if no engine
can run.
"""

import os
from collections.abc import Callable

import pytest
from tests.support.deployment.compose_project import NODES, ComposeProject, patiently

from raftq.protocol.auth.credentials import new_token

pytestmark = [pytest.mark.compose, pytest.mark.timeout(900)]
TASKS = 3_000
PACE_MS = 8
FAULT_AFTER = 400
"""The number of accepted tasks after which the fault is injected."""
LOAD_SECONDS = 180.0
NETWORK = "raftq_default"
IMAGE = "raftq:latest"


@pytest.fixture(scope="module")
def project(clone: ComposeProject) -> ComposeProject:
    """The project, started step by step in deploy/."""
    clone.compose("build")
    clone.compose("run", "--rm", "secrets")
    clone.compose("up", "--detach")
    return clone


@pytest.fixture
def whole(project: ComposeProject) -> ComposeProject:
    """The project with every node healthy, and no example running."""
    project.compose("rm", "--stop", "--force", "producer", "worker")
    project.wait_healthy()
    return project


def counts(project: ComposeProject) -> dict[str, int]:
    """Return the example queue's counts, including `enqueued`. The queue does not exist at
    first."""
    for queue in project.raftq("queue", "list")["queues"]:
        if queue["queue"] == "checksums":
            return {**queue["counts"], "enqueued": queue["enqueued"]}
    return {"enqueued": 0, "done": 0}


def under_load(project: ComposeProject, inject_fault: Callable[[], None]) -> None:
    """Inject a fault while the example runs, then check that no task is lost or duplicated."""
    before = counts(project)["enqueued"]
    project.engine.environment.update(TASKS=str(TASKS), PACE_MS=str(PACE_MS))
    project.compose("up", "--detach", "--scale", "worker=2", "worker", "producer")
    producer = project.container("producer")
    patiently(lambda: counts(project)["enqueued"] >= before + FAULT_AFTER, "load")
    inject_fault()
    assert counts(project)["enqueued"] < before + TASKS, "the load finished too early"
    code = project.engine.docker("wait", producer, timeout=LOAD_SECONDS)
    output = project.engine.docker("logs", producer)
    print(output)
    assert code == "0", output
    assert f"tasks {TASKS}, accepted {TASKS}, right {TASKS}, changed 0" in output
    after = counts(project)
    assert after["enqueued"] == after["done"] == before + TASKS
    assert sum(after.values()) == 2 * after["done"], f"tasks in another state: {after}"


def test_up_gives_healthy_nodes_and_a_status_with_a_leader(whole: ComposeProject) -> None:
    status = whole.raftq("cluster", "status")
    assert status["leader"] in NODES
    assert [node["id"] for node in status["nodes"]] == list(NODES)
    assert all(node["reachable"] for node in status["nodes"])
    inside = whole.compose("run", "--rm", "-T", "raftq", "cluster", "status")
    assert f"leader         {status['leader']}" in inside


def test_clients_without_a_token_or_tls_are_rejected(whole: ComposeProject) -> None:
    forged = whole.secrets / "forged.token"
    forged.write_text(new_token())
    forged.chmod(0o644)

    def list_queues(token: str, ca: str, timeout: str):
        return whole.try_raftq(
            *("queue", "list", "--timeout", timeout),
            RAFTQ_TOKEN_FILE=token and str(whole.secrets / token),
            RAFTQ_TLS_CA=ca and str(whole.secrets / ca),
        )

    for token, ca in (("", "ca.crt"), ("forged.token", "ca.crt"), ("operator.token", "")):
        rejected = list_queues(token, ca, "2s")
        assert rejected.returncode != 0 and not rejected.stdout, (token, ca, rejected)
    assert list_queues("operator.token", "ca.crt", "30s").returncode == 0


def test_an_edited_or_replaced_tokens_file_reaches_the_running_nodes(whole: ComposeProject) -> None:
    token = whole.add_token("late")
    whole.shell("sed -i /late/d deploy/secrets/tokens")
    whole.wait_for_token(token, is_valid=False)


def test_a_node_with_outdated_secrets_is_unhealthy_and_does_not_start(
    whole: ComposeProject,
) -> None:
    token = whole.add_token("revoked")
    whole.engine.docker("stop", whole.container("copy-secrets"))
    whole.shell("sed -i /revoked/d deploy/secrets/tokens")
    for path in whole.secrets.glob(".copies/*/.checked"):
        earlier = path.stat().st_mtime - 61
        os.utime(path, (earlier, earlier))
    patiently(lambda: not any(map(whole.is_healthy, NODES)), "unhealthy nodes")
    advice = "docker compose up --detach copy-secrets"
    assert advice in whole.inspect("n1", "{{json .State.Health}}")
    whole.engine.docker("restart", whole.container("n1"))
    patiently(lambda: advice in whole.compose("logs", "n1"), "the rejected start")
    assert whole.compose("run", "--rm", "-T", "--no-deps", "n1", "id", "-u") == "10001"
    whole.shell(advice)
    whole.wait_healthy()
    whole.wait_for_token(token, is_valid=False)


def test_running_nodes_load_renewed_certificates(whole: ComposeProject) -> None:
    whole.shell("rm -f deploy/secrets/{,g1-}n[123].{crt,key}")
    whole.compose("run", "--rm", "secrets")
    for port, node in enumerate(NODES, 7611):
        fetch = f"import ssl; print(ssl.get_server_certificate(('127.0.0.1', {port})))"
        compare = f'.venv/bin/python -c "{fetch}" | diff -B - deploy/secrets/{node}.crt'
        patiently(lambda script=compare: whole.try_shell(script).returncode == 0, "the renewal")


def test_no_secret_reaches_a_log_or_an_environment(whole: ComposeProject) -> None:
    output = whole.compose("logs") + "".join(whole.inspect(node, "{{json .}}") for node in NODES)
    for name in ("operator", "example", "prometheus"):
        assert (whole.secrets / f"{name}.token").read_text().strip() not in output
    assert "PRIVATE KEY" not in output


def test_a_node_runs_unprivileged_on_a_read_only_root(whole: ComposeProject) -> None:
    assert whole.inspect("n1", "{{.Config.User}}") == "10001:10001"
    assert whole.inspect("n1", "{{.HostConfig.ReadonlyRootfs}}") == "true"
    assert whole.inspect("n1", "{{.Config.StopSignal}}") == "SIGTERM"
    assert whole.compose("exec", "-T", "n1", "id", "-u") == "10001"
    rights = whole.compose("exec", "-T", "n1", "grep", "CapEff", "/proc/self/status")
    assert int(rights.split()[1], 16) == 0
    pip = "import importlib.util as u, sys; sys.exit(u.find_spec('pip') is not None)"
    whole.compose("exec", "-T", "n1", "python3", "-c", pip)


def test_any_user_of_group_0_can_write_to_the_data_directories(whole: ComposeProject) -> None:
    files = ("/var/lib/raftq/file", "/var/lib/raftq-started/file")
    whole.engine.docker("run", "--rm", "--user", "54321:0", IMAGE, "touch", *files)


def test_sigkill_of_the_leaders_container_loses_nothing_and_it_comes_back(
    whole: ComposeProject,
) -> None:
    def kill_leader() -> None:
        leader = whole.leader()
        started_at = whole.inspect(leader, "{{.State.StartedAt}}")
        whole.kill(leader)
        patiently(lambda: whole.leader_now() not in (None, leader), "another leader")
        patiently(
            lambda: whole.inspect(leader, "{{.State.StartedAt}}") != started_at,
            "the restart policy",
        )

    under_load(whole, kill_leader)
    whole.wait_healthy()


def test_a_leader_cut_off_from_the_network_loses_nothing_and_is_found_at_another_address(
    whole: ComposeProject,
) -> None:
    squatters: list[str] = []

    def cut_leader_off() -> None:
        leader = whole.leader()
        container, docker = whole.container(leader), whole.engine.docker
        address = whole.inspect(leader, f"{{{{.NetworkSettings.Networks.{NETWORK}.IPAddress}}}}")
        docker("network", "disconnect", NETWORK, container)
        patiently(lambda: not whole.is_healthy(leader), "an unhealthy node")
        patiently(lambda: whole.leader_now() not in (None, leader), "another leader")
        squatters.append(docker("run", "--detach", "--network", NETWORK, IMAGE, "sleep", "600"))
        docker("network", "connect", "--alias", leader, NETWORK, container)
        moved = whole.inspect(leader, f"{{{{.NetworkSettings.Networks.{NETWORK}.IPAddress}}}}")
        assert moved != address, "this proves nothing if the address stays"
        patiently(lambda: whole.is_healthy(leader), "the node's return")

    try:
        under_load(whole, cut_leader_off)
    finally:
        for squatter in squatters:
            whole.engine.docker("rm", "--force", "--volumes", squatter)


def test_stopping_the_leader_hands_over_and_ends_cleanly(whole: ComposeProject) -> None:
    def stop_leader() -> None:
        leader = whole.leader()
        whole.compose("stop", leader)
        assert whole.inspect(leader, "{{.State.ExitCode}}") == "0"
        assert whole.leader() != leader
        whole.compose("start", leader)

    under_load(whole, stop_leader)


def test_down_with_volumes_leaves_nothing(whole: ComposeProject) -> None:
    whole.compose("up", "--detach", "worker")
    whole.compose("--profile=example", "down", "--volumes")
    docker = whole.engine.docker
    assert docker("ps", "--all", "--quiet") == ""
    assert docker("volume", "ls", "--quiet") == ""
    names = docker("network", "ls", "--format", "{{.Name}}").split()
    assert sorted(names) == ["bridge", "host", "none"]
