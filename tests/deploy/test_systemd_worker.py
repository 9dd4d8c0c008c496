"""The worker's systemd unit is valid, and matches the behaviour of `raftq worker`."""

import re
import shutil

import pytest
from tests.support.deployment.files import DEPLOY, installed, passes
from tests.support.real_nodes.clusters import raftq_inside

from raftq.worker.supervision import link

UNIT = DEPLOY / "systemd" / "raftq-worker@.service"
EXAMPLE = DEPLOY / "systemd" / "worker-shop.env.example"


def settings_of(file):
    return dict(re.findall(r"^(\w+)=(.*)$", file.read_text(), re.MULTILINE))


@pytest.fixture
def worker_settings(monkeypatch):
    """Return the settings that the unit's command line yields with the example's variables."""
    variables, parsed = settings_of(EXAMPLE), []
    command = re.sub(r"\$\{?(\w+)}?", lambda x: variables[x[1]], settings_of(UNIT)["ExecStart"])
    monkeypatch.setattr("raftq.cli.commands.worker._run", lambda x, *_: parsed.append(x) or 0)
    ended = raftq_inside(*command.split()[1:])
    assert ended.code == 0, ended.err
    return parsed[0]


def test_systemd_accepts_the_unit(tmp_path):
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/srv/%i/.venv/bin/raftq", shutil.which("true")))
    passes(installed("systemd-analyze"), "verify", "--man=no", "--recursive-errors=no", str(copy))


def test_a_stop_signals_only_the_supervisor_and_waits_for_the_drain(worker_settings):
    unit = settings_of(UNIT)
    assert (unit["KillMode"], unit["KillSignal"]) == ("mixed", "SIGTERM")
    assert int(unit["TimeoutStopSec"]) > worker_settings.drain_seconds + link.EXTRA_SECONDS


def test_a_worker_is_restarted_after_every_error_and_later_after_a_lasting_one():
    unit = settings_of(UNIT)
    assert (unit["Restart"], unit["StartLimitIntervalSec"]) == ("on-failure", "0")
    assert "RestartPreventExitStatus" not in unit
    assert f" in {'|'.join(map(str, link.PERMANENT_EXITS))}) " in unit["ExecStopPost"]
