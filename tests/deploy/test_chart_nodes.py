"""Real nodes run with the chart's Secrets and data directories, and serve its other pods."""

import http.client
import json
import shutil
import socket
import ssl
from urllib.parse import urlsplit

import pytest
from tests.support.deployment.api_server import api_server, run_container
from tests.support.deployment.chart import arguments_of, environment_of, pod_templates, render
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import wait_until

from raftq.cli.readiness import http_connection
from raftq.client import Client
from raftq.local_cluster import LocalCluster, NodeProcess

pytestmark = pytest.mark.slow
VALUES = {
    "replicas": 1,
    "extraGroups": [1],
    "monitoring": {"enabled": True},
    "backup": {"enabled": True, "keep": 2},
    "workers": {"mail": {"image": "shop", "app": "mail:app", "keda": {"enabled": True}}},
}


class PodNode(NodeProcess):
    """A node with the arguments, variables and files of its pod, but with addresses on loopback."""

    def __init__(self, cluster, server, objects, name):
        super().__init__(cluster, 1)
        cluster.ports[name] = cluster.ports[self.id]
        self.id, self.server, self.objects = name, server, objects
        self.pod = pod_templates(objects)["StatefulSet", name.rpartition("-")[0]]["spec"]
        self.root = cluster.directory / "root"
        self.mount_secrets()

    def mount_secrets(self):
        paths = {x["name"]: x["mountPath"] for x in self.pod["containers"][0]["volumeMounts"]}
        for volume in (x for x in self.pod["volumes"] if "secret" in x):
            data = self.server.secret(volume["secret"]["secretName"])
            for item in volume["secret"].get("items") or [{"key": x, "path": x} for x in data]:
                file = self.root / paths[volume["name"]].lstrip("/") / item["path"]
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(data[item["key"]])

    def claim(self):
        members = f"{self.id}={self.peer}"
        return self.server.run_claim(self.objects, self.id, self.directory, RAFTQ_CLUSTER=members)

    def command(self):
        return super().command() + arguments_of(self.pod["containers"][0])[4:]

    def environment(self):
        variables = environment_of(self.pod["containers"][0], self.id)
        files = {k: f"{self.root}{v}" for k, v in variables.items() if v.startswith("/run/")}
        return super().environment() | files

    def get(self, path):
        connection = http_connection(self.http, 5.0, self.environment()["RAFTQ_PEER_TLS_CA"])
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()


class Release:
    """A home group and an extra group, which have one node each."""

    def __init__(self, server, directory):
        self.server, self.directory, self.objects = server, directory, render(VALUES)
        assert server.run_setup(self.objects) == 0
        self.clusters = [LocalCluster(directory / name, 1) for name in ("home", "extra")]
        for cluster, name in zip(self.clusters, ("raftq-0", "raftq-g1-0"), strict=True):
            cluster.nodes[:] = [PodNode(cluster, server, self.objects, name)]
        self.home, self.extra = (cluster.nodes[0] for cluster in self.clusters)

    def start(self, *nodes):
        for node in nodes:
            assert node.claim() == 0
            node.start()
        for cluster in self.clusters:
            cluster.wait_ready(120)

    def mount(self, secret):
        directory = self.directory / secret
        directory.mkdir(exist_ok=True)
        for key, value in self.server.secret(secret).items():
            (directory / key).write_bytes(value)
        return directory

    def client(self):
        files = self.mount("raftq-operator")
        token = (files / "token").read_text()
        return Client(self.home.native, token=token, tls_ca=files / "ca.crt", timeout=60)

    def run_job(self, prefix, mounts):
        templates = pod_templates(self.objects)
        (pod,) = (
            x["spec"] for (k, n), x in templates.items() if k == "Job" and n.startswith(prefix)
        )
        files = str(self.mount(pod["volumes"][0]["secret"]["secretName"]))
        variables = environment_of(pod["containers"][0])
        environment = {key: value.replace("/run/raftq", files) for key, value in variables.items()}
        environment["RAFTQ_ADDRESSES"] = self.home.native
        return run_container(pod["containers"][0], environment, mounts)

    def add_group(self, address=None):
        name = "raftq-g1-0.raftq-g1-nodes.tasks.svc:7601"
        return self.run_job("raftq-g1-add", {name: address or self.extra.native})

    def back_up(self, root, timeout="10m"):
        return self.run_job("raftq-backup", {"/backups": root, "=10m": f"={timeout}"})


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    with api_server(directory / "api") as server:
        running = Release(server, directory)
        try:
            running.start(running.home, running.extra)
            with running.client() as client:
                client.enqueue_many("mail", [b"a", b"b"])
            assert running.add_group() == 0
            yield running
        finally:
            for cluster in running.clusters:
                cluster.kill_all()


def https_get(node, tls, server_name, path, token):
    """Connect to a node on loopback, but verify its certificate for `server_name`."""
    host, _, port = node.http.partition(":")
    connection = http.client.HTTPConnection(node.http)
    with socket.create_connection((host, int(port)), 60) as plain:
        connection.sock = tls.wrap_socket(plain, server_hostname=server_name)
    try:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def test_keda_verifies_the_node_and_reads_the_demand(release):
    """This follows KEDA's metrics-api scaler, which needs all four parameters in these modes."""
    (trigger,) = release.objects["ScaledObject", "mail-worker"]["spec"]["triggers"]
    metadata = trigger["metadata"]
    assert set(metadata["authModes"].split(",")) == {"bearer", "tls"}
    assert "unsafeSsl" not in metadata
    spec = release.objects["TriggerAuthentication", trigger["authenticationRef"]["name"]]["spec"]
    files = {x["parameter"]: release.mount(x["name"]) / x["key"] for x in spec["secretTargetRef"]}
    tls = ssl.create_default_context(cafile=files["ca"])
    tls.load_cert_chain(files["cert"], files["key"])
    url = urlsplit(metadata["url"])
    status, body = https_get(release.home, tls, url.hostname, url.path, files["token"].read_text())
    assert status == 200 and json.loads(body)[metadata["valueLocation"]] == 2
    assert https_get(release.home, tls, url.hostname, url.path, "")[0] == 401


def test_prometheus_verifies_and_scrapes_every_group(release):
    for name, node in (("raftq", release.home), ("raftq-g1", release.extra)):
        (endpoint,) = release.objects["ServiceMonitor", name]["spec"]["endpoints"]
        config, credentials = endpoint["tlsConfig"], endpoint["authorization"]["credentials"]
        ca = release.mount(config["ca"]["secret"]["name"]) / config["ca"]["secret"]["key"]
        token = (release.mount(credentials["name"]) / credentials["key"]).read_text()
        tls = ssl.create_default_context(cafile=ca)
        status, body = https_get(node, tls, config["serverName"], "/metrics", token)
        assert status == 200 and b"raftq_ready" in body


def test_running_node_serves_a_reissued_certificate(release):
    assert release.server.run_setup(render(VALUES | {"tls": {"extraHosts": ["new.test"]}})) == 0
    release.home.mount_secrets()
    tls = ssl.create_default_context(cafile=release.mount("raftq-operator") / "ca.crt")

    def has_new_name():
        try:
            return https_get(release.home, tls, "new.test", "/livez", "")[0] == 200
        except ssl.SSLCertVerificationError:
            return False

    wait_until(has_new_name, "the new certificate", 120)


def test_adding_a_group_again_does_not_reopen_it(release):
    with release.client() as client:
        client.drain_group(1)
        assert release.add_group() == 0
        assert [(x.number, x.state) for x in client.groups().groups] == [(1, "draining")]


def test_number_of_another_group_is_rejected(release, capsys):
    assert release.add_group(release.home.native) == 1
    assert "group 1 already exists" in capsys.readouterr().err


def test_only_a_complete_backup_displaces_the_oldest(release, tmp_path):
    oldest, older = "2020-01-01T000000Z", "2020-01-02T000000Z"
    (tmp_path / "lost+found").mkdir()
    assert release.back_up(tmp_path) == 0
    shutil.copytree(next(tmp_path.glob("2*")).rename(tmp_path / oldest), tmp_path / older)
    release.extra.kill()
    try:
        assert release.back_up(tmp_path, "2s") != 0
    finally:
        release.start(release.extra)
    assert sorted(path.name for path in tmp_path.glob("2*")) == [oldest, older]
    assert release.back_up(tmp_path) == 0
    kept, new = sorted(tmp_path.glob("2*"))
    assert kept.name == older
    assert {path.name for path in tmp_path.iterdir()} == {older, new.name, "lock", "lost+found"}
    assert {path.name for path in new.glob("raftq.*")} == {
        f"raftq.backup{group}{part}" for group in ("", ".group1") for part in ("", ".history")
    }
    assert raftq_inside("inspect", str(new / "raftq.backup")).code == 0


def test_member_restarts_while_the_kubernetes_api_is_down(release):
    release.extra.kill()
    release.server.failing_methods = {"GET", "PATCH"}
    try:
        release.start(release.extra)
    finally:
        release.server.failing_methods = set()


def test_raftqd_never_creates_a_data_directory_itself(release):
    """A container can restart without its init container."""
    node = release.extra
    node.kill()
    moved = shutil.move(node.directory, node.directory.with_name("moved"))
    try:
        node.start()
        assert node.process.wait(120) == 4
    finally:
        node.kill()
        shutil.move(moved, node.directory)
        release.start(node)
