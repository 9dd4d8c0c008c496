"""deploy/make-secrets.sh creates the missing secrets, and copy-secrets.sh distributes them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.deployment.files import DEPLOY, load_yaml
from tests.support.real_nodes.nodes import wait_until

from raftq.client.transport.urls import parse_url
from raftq.common.addresses import parse_address
from raftq.server.access.authentication import BadTokensFile, TokenFile

COMPOSE = load_yaml(DEPLOY / "compose.yaml")
SERVICES = COMPOSE["services"]
SECRETS = "${RAFTQ_SECRETS:-./secrets}"
TOKENS = {
    "raftq": "operator", "add-group": "operator", "scheduled-backups": "operator",
    "worker": "example", "producer": "example", "prometheus": "prometheus",
}  # fmt: skip


def make_secrets(directory, **variables):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = [DEPLOY / "make-secrets.sh", directory]
    return subprocess.run(command, env={"PATH": path, **variables}, capture_output=True, text=True)


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.glob("[!.]*")}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secrets")
    (directory / "n1.key").mkdir()  # Docker leaves this if a node starts before the script has run.
    assert make_secrets(directory).returncode == 0
    return directory


@pytest.fixture
def secrets(original, tmp_path):
    return shutil.copytree(original, tmp_path / "secrets")


@pytest.fixture
def copies(secrets, tmp_path):
    """The directory that a running copy-secrets.sh maintains."""
    ready = tmp_path / "ready"
    with subprocess.Popen([DEPLOY / "copy-secrets.sh", secrets, ready]) as copier:
        try:
            wait_until(ready.exists, "the copies")
            yield secrets / ".copies"
        finally:
            copier.kill()


def test_each_service_mounts_a_directory_with_exactly_its_own_secrets(secrets, copies):
    assert copies.stat().st_mode & 0o777 == 0o700
    for name in SERVICES.keys() - {"secrets", "copy-secrets"}:
        settings = SERVICES[name].get("environment", {})
        mounts = [volume for volume in SERVICES[name]["volumes"] if volume.startswith(SECRETS)]
        if name in TOKENS:
            files = {"token": f"{TOKENS[name]}.token"}
        elif "RAFTQ_NODE_ID" in settings:
            files = {"node.crt": f"{name}.crt", "node.key": f"{name}.key", "tokens": "tokens"}
        else:
            assert mounts == []
            continue
        files["ca.crt"] = "ca.crt"
        (mount,) = mounts
        directory = secrets / mount.removeprefix(f"{SECRETS}/").removesuffix(":/run/secrets")
        expected = {copy: (secrets / source).read_bytes() for copy, source in files.items()}
        assert contents(directory) == expected
        used = {Path(value).name for value in settings.values() if "/run/secrets/" in value}
        assert used <= set(files)


def test_a_copy_that_was_edited_or_became_a_link_is_repaired(secrets, copies):
    before = contents(secrets)
    (copies / "link").symlink_to(secrets / "tokens")
    (copies / "link").replace(copies / "n1" / "node.key")
    edited = copies / "n2" / "tokens"
    edited.write_bytes(before["tokens"] * 2)
    wait_until(lambda: edited.read_bytes() == before["tokens"], "the repair")
    assert contents(secrets) == before


def test_a_missing_tokens_file_is_neither_kept_nor_taken_for_an_empty_one(secrets, copies):
    copy = copies / "n1" / "tokens"
    (secrets / "tokens").unlink()
    wait_until(lambda: "operator" not in copy.read_text(), "the change")
    with pytest.raises(BadTokensFile):
        TokenFile(copy)


def test_every_declared_secret_exists_in_a_private_directory(original):
    for secret in COMPOSE["secrets"].values():
        assert (original / secret["file"].removeprefix(f"{SECRETS}/")).is_file()
    assert original.stat().st_mode & 0o777 == 0o700
    assert (original / "host.url").stat().st_mode & 0o777 == 0o600


def test_a_second_run_changes_nothing(original, secrets):
    assert make_secrets(secrets).returncode == 0
    assert contents(secrets) == contents(original)


@pytest.mark.parametrize(
    ("publish", "host"),
    [("", "127.0.0.1"), ("0.0.0.0", "127.0.0.1"), ("127.0.0.2", "127.0.0.2"), ("[::]", "::1")],
)
def test_the_url_maps_every_advertised_address_to_its_published_port(secrets, publish, host):
    assert make_secrets(secrets, RAFTQ_PUBLISH=publish, RAFTQ_PORT_PREFIX="21").returncode == 0
    expected = {}
    for service in SERVICES.values():
        settings = service.get("environment", {})
        if "RAFTQ_NODE_ID" in settings:
            for kind, ports in zip(("NATIVE", "HTTP"), service["ports"], strict=True):
                published, inside = ports.rpartition("}")[2].split(":")
                advertised = parse_address(settings[f"RAFTQ_ADVERTISE_{kind}"])
                assert advertised[1] == int(inside)
                expected[advertised] = (host, int(f"21{published}"))
    url = parse_url(str(secrets / "host.url"))
    assert url.address_map == expected and set(url.addresses()) < set(expected)
    assert url.token == (secrets / "operator.token").read_text().strip()
    assert url.tls_ca == str(secrets / "ca.crt")


def test_without_the_cas_key_only_a_missing_certificate_of_the_first_group_is_an_error(secrets):
    for path in [secrets / "ca.key", *secrets.glob("g1-*")]:
        path.unlink()
    before = contents(secrets)
    assert make_secrets(secrets).returncode == 0
    assert contents(secrets) == before
    (secrets / "n2.key").unlink()
    failed = make_secrets(secrets)
    assert failed.returncode != 0 and "ca.key is missing" in failed.stderr
