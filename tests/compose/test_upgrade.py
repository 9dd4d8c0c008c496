"""A project that the released Compose file started keeps its secrets and its tasks."""

import subprocess

import pytest
from tests.support.deployment.compose_project import NODES, ROOT
from tests.support.deployment.docker_engine import USER_ID

pytestmark = [pytest.mark.compose, pytest.mark.timeout(900)]
RELEASE = "8a254926"


def test_a_rolling_upgrade_keeps_the_secrets_and_the_tasks(clone):
    clone.compose("build")
    names = ("deploy/compose.yaml", "deploy/make-secrets.sh")
    current = {name: (clone.directory / name).read_bytes() for name in names}
    try:
        for name in names:
            shown = subprocess.run(
                ["git", "show", f"{RELEASE}:{name}"], cwd=ROOT, capture_output=True
            )
            if shown.returncode != 0:
                pytest.skip("a shallow clone has no released version")
            (clone.directory / name).write_bytes(shown.stdout)
        clone.compose("run", "--rm", "secrets")
        clone.compose("up", "--detach")
    finally:
        for name, content in current.items():
            (clone.directory / name).write_bytes(content)
    (clone.secrets / "ca.key").unlink()  # The manual advises moving it to a safe place.
    before = {path: path.read_bytes() for path in clone.secrets.iterdir()}
    assert clone.secrets.stat().st_uid == 0
    clone.wait_healthy()
    task_id = clone.compose("run", "--rm", "-T", "raftq", "enqueue", "mail", "hello").split()[-1]

    for node in NODES:
        clone.compose("up", "--detach", "--no-deps", "--force-recreate", node)
        clone.wait_healthy()
    clone.compose("stop", "n1")
    clone.compose("start", "n1")
    clone.wait_healthy()
    containers = [clone.container(node) for node in NODES]
    clone.shell("docker compose up --detach")

    assert [clone.container(node) for node in NODES] == containers
    assert {path: path.read_bytes() for path in before} == before
    assert clone.secrets.stat().st_uid == USER_ID
    assert clone.raftq("status", task_id)["state"] == "ready"
