"""A project that a released Compose file started keeps its secrets, tasks and override file."""

import subprocess
from contextlib import contextmanager

import pytest
from tests.support.deployment.compose_project import NODES, ROOT, patiently
from tests.support.deployment.docker_engine import USER_ID

pytestmark = [pytest.mark.compose, pytest.mark.timeout(900)]
UPGRADE_STEP = "docker compose up --detach copy-secrets"
OVERRIDE = """
secrets:
  password:
    file: ./secrets/password
services:
  n1:
    secrets: [password]
  worker:
    volumes:
      - ./secrets/password:/run/secrets/database/password:ro
      - ./secrets/operator.token:/run/secrets/token:ro
  own-client:
    image: raftq:latest
    profiles: [tools]
    command: raftq queue list
    secrets: [ca, example-token]
    depends_on:
      secrets:
        condition: service_completed_successfully
    environment:
      RAFTQ_ADDRESSES: n1:7601
      RAFTQ_TLS_CA: /run/secrets/ca
      RAFTQ_TOKEN_FILE: /run/secrets/example-token
"""
FOURTH_NODE = """
services:
  n4:
    extends: {file: compose.yaml, service: n1}
    command: raftqd --join
    ports: !reset []
    environment:
      RAFTQ_NODE_ID: n4
      RAFTQ_CLUSTER: n1=n1:7621,n2=n2:7621,n3=n3:7621,n4=n4:7621
      RAFTQ_STARTED_FILE: /var/lib/raftq-started/n4
      RAFTQ_ADVERTISE_NATIVE: n4:7601
      RAFTQ_ADVERTISE_HTTP: n4:7611
    volumes:
      - n4:/var/lib/raftq
      - ./secrets/n4.crt:/run/secrets/node.crt:ro
      - ./secrets/n4.key:/run/secrets/node.key:ro
volumes:
  n4:
"""


@pytest.fixture
def project(clone):
    clone.compose("build")
    yield clone
    clone.reset()


@contextmanager
def released(project, release):
    """Check out the Compose files of a release for a while, and create its secrets."""
    names = ("deploy/compose.yaml", "deploy/make-secrets.sh")
    current = {name: (project.directory / name).read_bytes() for name in names}
    try:
        for name in names:
            command = ["git", "show", f"{release}:{name}"]
            shown = subprocess.run(command, cwd=ROOT, capture_output=True)
            if shown.returncode != 0:
                pytest.skip("a shallow clone has no released version")
            (project.directory / name).write_bytes(shown.stdout)
        project.compose("run", "--rm", "secrets")
        yield
    finally:
        for name, content in current.items():
            (project.directory / name).write_bytes(content)


def restart(project, nodes):
    for node in nodes:
        project.compose("up", "--detach", "--no-deps", "--force-recreate", node)
        patiently(lambda node=node: project.is_healthy(node), f"{node} healthy")


def secret(project, service, name):
    return project.compose("exec", "-T", service, "cat", f"/run/secrets/{name}") + "\n"


def test_a_rolling_upgrade_keeps_the_secrets_and_the_tasks(project):
    with released(project, "8a254926"):
        project.compose("up", "--detach")
        project.wait_healthy()
        enqueued = project.compose("run", "--rm", "-T", "raftq", "enqueue", "mail", "hello")
    (project.secrets / "ca.key").unlink()  # The manual advises moving it to a safe place.
    before = {path: path.read_bytes() for path in project.secrets.iterdir()}
    assert project.secrets.stat().st_uid == 0

    # The first node names the step that the user has omitted, and recovers after it.
    project.compose("up", "--detach", "--no-deps", "--force-recreate", "n1")
    patiently(lambda: UPGRADE_STEP in project.compose("logs", "n1"), "the advice")
    project.shell(UPGRADE_STEP)
    project.wait_healthy()
    restart(project, NODES[1:])
    project.compose("stop", "n1")
    project.compose("start", "n1")
    project.wait_healthy()
    containers = [project.container(node) for node in NODES]
    project.shell("docker compose up --detach")

    assert [project.container(node) for node in NODES] == containers
    assert {path: path.read_bytes() for path in before} == before
    assert project.secrets.stat().st_uid == USER_ID
    assert project.raftq("status", enqueued.split()[-1])["state"] == "ready"


def test_a_rolling_upgrade_keeps_the_mounts_of_an_override_and_token_changes(project):
    with released(project, "1a067a8b"):
        project.shell("echo swordfish >deploy/secrets/password")
        project.override.write_text(OVERRIDE)
        project.compose("up", "--detach", "worker")
    started = [project.inspect(node, "{{.State.StartedAt}}") for node in NODES]
    project.shell(f"cd deploy\n{UPGRADE_STEP}")
    assert [project.inspect(node, "{{.State.StartedAt}}") for node in NODES] == started
    restart(project, NODES[:1])
    token = project.add_token("halfway")
    restart(project, NODES[1:])
    project.shell("sed -i /halfway/d deploy/secrets/tokens")
    project.wait_for_token(token, is_valid=False)

    project.compose("up", "--detach", "worker")
    assert secret(project, "n1", "password") == "swordfish\n"
    assert secret(project, "worker", "database/password") == "swordfish\n"
    assert secret(project, "worker", "token") == (project.secrets / "operator.token").read_text()
    project.compose("run", "--rm", "-T", "own-client")


def test_a_rolling_upgrade_of_the_previous_release_needs_no_further_step(project):
    with released(project, "5416ceb9"):
        project.compose("up", "--detach")
        project.wait_healthy()
        enqueued = project.compose("run", "--rm", "-T", "raftq", "enqueue", "mail", "hello")
    restart(project, NODES)
    assert project.raftq("status", enqueued.split()[-1])["state"] == "ready"


def test_a_fourth_node_that_extends_the_first_keeps_its_own_key(project):
    if project.compose("version", "--short").startswith("1."):
        pytest.skip("Compose 1 cannot extend a service that has dependencies")
    with released(project, "1a067a8b"):
        project.raftq("certs", "new", "--out", "deploy/secrets", "--node", "n4")
        (project.secrets / "n4.key").chmod(0o444)
        project.override.write_text(FOURTH_NODE)
        project.compose("up", "--detach")
        project.wait_healthy()
        project.compose("run", "--rm", "-T", "raftq", "cluster", "add", "n4", "n4:7621")
    project.shell(f"cd deploy\n{UPGRADE_STEP}")
    restart(project, ("n4", "n1"))

    project.shell("rm -f deploy/secrets/n1.*")
    project.raftq("certs", "new", "--out", "deploy/secrets", "--node", "n1")
    renewed = (project.secrets / "n1.key").read_text()
    patiently(lambda: secret(project, "n1", "node.key") == renewed, "the new key")
    assert secret(project, "n4", "node.key") == (project.secrets / "n4.key").read_text()
