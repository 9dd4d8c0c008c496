"""The systemd unit is valid and hardened, and matches the behaviour of raftqd."""

import re
import shutil
import tomllib
from pathlib import Path

from tests.support.deployment.files import DEPLOY, installed, passes

from raftq.node.main import EXIT_REMOVED, EXIT_SETTING, EXIT_STORAGE
from raftq.node.settings import SETTINGS

UNIT = DEPLOY / "systemd" / "raftqd@.service"
EXPOSURE_MAX = 1.5
"""systemd's exposure score out of 10. It is 9.6 without any hardening."""


def setting(name: str) -> str:
    """Return the only value of a setting of the unit."""
    (value,) = re.findall(rf"^{name}=(.*)$", UNIT.read_text(), re.MULTILINE)
    return str(value)


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    there = shutil.which("true")
    assert there is not None
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/opt/raftq/bin/raftqd", there))
    analyze = installed("systemd-analyze")
    passes(analyze, "verify", "--man=no", "--recursive-errors=no", str(copy))


def test_the_unit_is_hardened() -> None:
    output = passes(
        installed("systemd-analyze"), "security", "--offline=true", "--no-pager", str(UNIT)
    )
    exposure = re.findall(r"Overall exposure level for .*: ([0-9.]+)", output)
    assert exposure and float(exposure[0]) <= EXPOSURE_MAX, output


def test_a_node_with_a_permanent_error_is_not_restarted() -> None:
    assert setting("RestartPreventExitStatus") == f"{EXIT_SETTING} {EXIT_STORAGE} {EXIT_REMOVED}"
    assert setting("Restart") == "on-failure"


def test_a_node_with_a_temporary_error_is_restarted_until_it_starts() -> None:
    """systemd.unit(5): after StartLimitBurst starts in the interval a unit is not started again.
    systemd.service(5): SIGHUP is a clean end, which `on-failure` does not start again."""
    assert setting("StartLimitIntervalSec") == "0"
    assert setting("RestartForceExitStatus") == "SIGHUP"


def test_the_unit_waits_for_the_handover() -> None:
    (drain,) = (each for each in SETTINGS if each.key == "drain_timeout_ms")
    assert int(setting("TimeoutStopSec")) * 1_000 >= 2 * int(drain.default or "0")
    assert setting("KillSignal") == "SIGTERM"


def test_every_flag_of_the_unit_and_every_key_of_the_example_exists() -> None:
    flags = set(re.findall(r"(--[a-z-]+)", setting("ExecStart")))
    assert flags <= {each.flag for each in SETTINGS} | {"--config"}
    example = tomllib.loads((DEPLOY / "systemd" / "n1.toml.example").read_text())
    keys = {each.key: each for each in SETTINGS}
    assert set(example) <= set(keys)
    assert "insecure" not in example and {"peer_tls_ca", "tokens_file"} <= set(example)
    for key in ("cluster", "native", "http", "peer", "advertise_native", "advertise_http"):
        keys[key].parse(example[key])


def test_a_member_of_an_extra_group_can_share_a_machine_with_one_of_the_home_group() -> None:
    home, extra = (
        tomllib.loads((DEPLOY / "systemd" / f"{node}.toml.example").read_text())
        for node in ("n1", "g1-n1")
    )
    assert home.keys() == extra.keys()
    for key in ("native", "http", "peer", "advertise_native", "advertise_http"):
        host, port = home[key].split(":")
        assert extra[key] == f"{host}:{int(port) + 100}"
    assert extra["cluster"].startswith("g1-n1=raftq1.example.org:7721,")
