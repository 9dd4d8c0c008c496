"""`make test-released` accepts only the listed failures, and notices a change of behaviour."""

import os
import subprocess
import sys

import pytest
from tests.released.__main__ import PLUGINS
from tests.support.documentation.manual import ROOT

TESTS = """
import pytest
def test_expected(): raise ValueError("known")
def test_unlisted(): raise ValueError("known")
def test_other_error(): raise ValueError("new")
def test_passing(): ...
def test_moved(): import known
def test_skipped(): pytest.skip()
@pytest.mark.parametrize("case", [1, 2])
def test_cases(case): raise ValueError("known")
"""
PLANTED = """
from raftq.app.tasks.arguments import Arguments
format_key = Arguments.format_key
Arguments.format_key = lambda *args: format_key(*args).upper()
"""


def python(directory, *arguments):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, [PLUGINS, ROOT, directory]))}
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def run_tests(directory, listed, *options, reason="wording"):
    (directory / "test_old.py").write_text(TESTS)
    (directory / "conftest.py").write_text("pytest_plugins = ['tests.suites']")
    (directory / "list.toml").write_text(
        f"[[failure]]\nreason='{reason}'\nchange='x'\nerror='known'\nfile='test_old.py'\n"
        f"tests={[f'test_{name}' for name in listed.split()]}"
    )
    plugin = "-p", "expected_failures", "--expected-failures=list.toml", "--every-expected-failure"
    return python(directory, "-m", "pytest", "--no-skips", *plugin, *options)


def test_only_a_listed_test_with_its_listed_error_is_excused(tmp_path):
    output = run_tests(tmp_path, "expected other_error passing moved cases[1]").stdout
    failed = [x.split()[1].split("::test_")[1] for x in output.splitlines() if x[:6] == "FAILED"]
    assert failed == ["unlisted", "other_error", "passing", "moved", "skipped", "cases[2]"]


@pytest.mark.parametrize(
    ("listed", "reason", "status"),
    [("cases", "wording", 0), ("cases deleted", "wording", 1), ("cases", "flaky", 4)],
)
def test_every_entry_needs_a_test_and_a_known_reason(tmp_path, listed, reason, status):
    assert run_tests(tmp_path, listed, "-k", "cases", reason=reason).returncode == status


def test_moved_modules_and_names_are_the_same_objects(tmp_path):
    program = """
import moves
moves.install({"raftq.old": "raftq.common"}, {"raftq.common.paths": {"left": "os:getpid"}})
import os, raftq.old.paths, raftq.common.paths
assert raftq.old.paths is raftq.common.paths and raftq.old.paths.left is os.getpid
assert not hasattr(raftq.old.paths, "other")
original, raftq.old.paths.left = os.getpid, print
assert os.getpid is print
del raftq.old.paths.left
assert os.getpid is original
"""
    ended = python(tmp_path, "-c", program)
    assert ended.returncode == 0, ended.stderr


@pytest.mark.extended
@pytest.mark.parametrize(("change", "status"), [("", 0), (PLANTED, 1)], ids=["same", "changed"])
def test_a_planted_change_of_behaviour_fails(tmp_path, change, status):
    (tmp_path / "planted.py").write_text(change)
    ended = python(tmp_path, "-m", "tests.released", "-p", "planted", "tests/unit/app", "-k", "key")
    assert ended.returncode == status, ended.stdout
