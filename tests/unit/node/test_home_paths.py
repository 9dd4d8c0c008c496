"""Path settings that start with `~`."""

from pathlib import Path

import pytest
from tests.support.real_nodes.clusters import raftq_inside

from raftq import InvalidRequest
from raftq.codecs import Offload
from raftq.node.config import ConfigError, read_config

NODE = ["--node-id=n1", "--cluster=n1=127.0.0.1:7621", "--data-dir=~/data"]


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


@pytest.mark.parametrize(
    ("existing", "used"),
    [
        ([], "home"),
        (["~/other/x"], "home"),
        (["~/data", "home/data/x"], "home"),
        (["~/data/x"], "~"),
        (["~/data/x", "home/data"], "~"),
    ],
)
def test_the_home_directory_is_used_unless_that_abandons_data(tmp_path, caplog, existing, used):
    for name in existing:
        Path(name).mkdir(parents=True)
    assert read_config(NODE, {}).data_dir == tmp_path / used / "data"
    assert str(tmp_path / used / "data") in repr(Offload("~/data"))
    assert bool(caplog.records) == (used == "~")


def test_two_directories_with_data_are_rejected():
    for name in ("~/data/x", "home/data/x"):
        Path(name).mkdir(parents=True)
    with pytest.raises(ConfigError, match=r"~/data and .*home/data"):
        read_config(NODE, {})
    with pytest.raises(InvalidRequest, match="both"):
        Offload("~/data")


def test_the_paths_of_files_are_expanded(tmp_path):
    assert raftq_inside("certs", "new", "--out=~", "--node=n1").code == 0
    Path("home/n1.toml").write_text('client_tls_cert = "~/n1.crt"\nclient_tls_key = "~/n1.key"')
    config = read_config([*NODE, "--config=~/n1.toml"], {"RAFTQ_LOG_FILE": "~/log"})
    assert config.client_tls_key.parent == config.log_file.parent == tmp_path / "home"
