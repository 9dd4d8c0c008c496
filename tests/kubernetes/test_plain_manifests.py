"""Run the manifests in deploy/kubernetes, and let the chart take them over."""

import json
import re
import subprocess

import pytest
from tests.kubernetes.installation import NODES, TIMEOUT, Installation, new_namespace
from tests.kubernetes.manual import commands_under, shell_blocks
from tests.support.compatibility.released import THIRD_COMMIT
from tests.support.deployment.files import ROOT

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]


@pytest.fixture
def namespace(cluster):
    if len(cluster.machines()) < len(NODES):
        pytest.skip("the manifests need three machines")
    with new_namespace(cluster) as namespaced:
        yield namespaced


def set_image(directory, image):
    for path in directory.rglob("*.yaml"):
        path.write_text(re.sub(r"image: raftq:\S+", f"image: {image}", path.read_text()))


def apply(cluster, path, *options):
    set_image(path.parent, cluster.image)
    # Pod Security only warns about the templates of pods.
    cluster.kubectl("apply", "--warnings-as-errors", f"--filename={path}", *options)


def test_manifests_install_a_cluster_and_add_a_group(namespace, checkout):
    installation, manifests = Installation(namespace), checkout / "deploy/kubernetes"
    apply(namespace, manifests)
    installation.wait_until_ready(*NODES)
    installation.start_client()

    apply(namespace, manifests / "keda/worker.yaml", "--dry-run=server")
    apply(namespace, manifests / "groups")
    namespace.kubectl("wait", "--for=condition=Complete", "jobs", "--all", TIMEOUT)
    assert installation.raftq("group", "list")["groups"][1]["state"] == "open"

    job = manifests / "keda/declare.yaml"
    text = job.read_text().replace("your-application:1.0", namespace.image)
    job.write_text(text.replace("mail:app", "raftq.selftest.bench.app:app"))
    for _ in range(2):
        namespace.kubectl("replace", "--force", f"--filename={job}")
        namespace.kubectl("wait", "--for=condition=Complete", "job/mail-declare", TIMEOUT)


def test_released_manifests_are_updated_and_then_adopted_by_the_chart(namespace, checkout):
    installation = Installation(namespace)
    install_released_manifests(namespace, checkout)
    installation.start_client()
    cluster_id, credentials = installation.status()["cluster_id"], installation.credentials()
    installation.execute("raftq", "enqueue", "before", "payload", "--id=before")
    store_ca, adopt = commands_under("Update an installation from older manifests")

    pods = installation.pod_ids()
    apply(namespace, checkout / "deploy/kubernetes")
    namespace.kubectl("rollout", "status", "statefulset/raftq", TIMEOUT)
    assert pods.isdisjoint(installation.pod_ids())
    namespace.shell(store_ca, checkout / "released")

    del installation.values["storage"]
    (checkout / "values.yaml").write_text(json.dumps(installation.values))
    namespace.shell(adopt, checkout)

    with installation.under_load():
        assert installation.status()["cluster_id"] == cluster_id
    assert installation.raftq("status", "before")["state"] == "ready"
    assert installation.credentials()["raftq-credentials"] == credentials["raftq-credentials"]


def install_released_manifests(cluster, checkout):
    """Follow the README of the latest release, but with the current image."""
    directory = checkout / "released"
    directory.mkdir()
    export = ["git", "archive", f"{THIRD_COMMIT}:deploy/kubernetes"]
    archive = subprocess.check_output(export, cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
    set_image(directory, cluster.image)
    readme = (directory / "README.md").read_text().replace("kubectl create namespace NAMESPACE", "")
    create_secrets, start = shell_blocks(readme.replace("NAMESPACE", cluster.namespace))[:2]
    cluster.shell(create_secrets, directory)
    operator = json.loads(cluster.shell("raftq token new operator --json", directory))
    (directory / "secrets/tokens").write_text(operator["line"])
    cluster.shell(start, directory)
    files = [f"--from-literal=token={operator['token']}", f"--from-file={directory}/secrets/ca.crt"]
    cluster.kubectl("create", "secret", "generic", "raftq-operator", *files)
