"""deploy/make-secrets.sh creates what is missing, and keeps everything else."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.deployment.files import DEPLOY, load_yaml

from raftq.client.transport.urls import parse_url
from raftq.common.addresses import parse_address

SERVICES = load_yaml(DEPLOY / "compose.yaml")["services"]


def make_secrets(directory, **variables):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = [DEPLOY / "make-secrets.sh", directory]
    return subprocess.run(command, env={"PATH": path, **variables}, capture_output=True, text=True)


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secrets")
    (directory / "n1.key").mkdir()  # Docker leaves this if a node starts before the script has run.
    assert make_secrets(directory).returncode == 0
    return directory


@pytest.fixture
def secrets(original, tmp_path):
    return shutil.copytree(original, tmp_path / "secrets")


def test_every_mounted_file_exists_in_a_private_directory(original):
    volumes = [volume for service in SERVICES.values() for volume in service.get("volumes", [])]
    names = {each.split("}/")[1].split(":")[0] for each in volumes if "/run/secrets/" in each}
    assert len(names) == 17 and all((original / name).is_file() for name in names)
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
