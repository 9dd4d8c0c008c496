"""`make` never runs another Python over an existing .venv, and `make check` finds the tests."""

import os
import shutil
import subprocess
import sys
import venv

import pytest
from tests.support.documentation.manual import ROOT

# A `make` that runs this suite passes its own flags and variables on through the environment.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}


@pytest.fixture
def clone(tmp_path):
    for name in ("Makefile", "pyproject.toml", "requirements-dev.txt"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "docs/examples/demo").mkdir(parents=True)
    (tmp_path / "docs/examples/demo/main.py").write_text("import sys; print(sys.prefix)")
    return tmp_path


def script(path, body):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


def make(clone, *arguments):
    command = ["make", "--silent", "PIP_INSTALL=echo >>installs", "UV_INSTALL=true", *arguments]
    return subprocess.run(command, cwd=clone, env=ENVIRONMENT, capture_output=True, text=True)


@pytest.mark.parametrize("target", ["setup", "demo"])
def test_an_existing_environment_keeps_its_python(clone, target):
    venv.create(clone / ".venv")
    configuration = (clone / ".venv/pyvenv.cfg").read_text()
    other = script(clone / "other-python", "touch other-python-ran")
    finished = make(clone, target, f"PYTHON={other}")
    assert finished.returncode == 0, finished.stderr
    assert not (clone / "other-python-ran").exists()
    assert (clone / ".venv/pyvenv.cfg").read_text() == configuration
    assert (clone / "installs").exists()


def test_the_demo_creates_the_environment_and_installs_only_once(clone):
    python = script(clone / "python", f'exec {sys.executable} "$@" --without-pip')
    for _ in range(2):
        assert make(clone, "demo", f"PYTHON={python}").stdout.endswith(f"{clone}/.venv\n")
    assert (clone / "installs").read_text() == "--editable .\n"


def test_an_unusable_environment_is_reported_and_kept(clone):
    broken = script(clone / ".venv/bin/python", "exit 1")
    finished = make(clone, "setup", f"PYTHON={sys.executable}")
    assert finished.returncode != 0 and "rm -r .venv" in finished.stderr
    assert list((clone / ".venv").rglob("*")) == [broken.parent, broken]


def test_a_failed_creation_leaves_no_environment_for_the_next_run_to_trust(clone):
    python = script(clone / "python", '[ "$1" = -c ] && exit; mkdir -p .venv/bin; exit 1')
    assert make(clone, "setup", f"PYTHON={python}").returncode != 0
    assert not (clone / ".venv/bin").exists()


def test_without_a_suitable_python_the_error_says_what_to_install(clone):
    finished = make(clone, "demo", f"PYTHON={script(clone / 'python', 'exit 1')}")
    assert finished.returncode != 0 and "Python 3.15" in finished.stderr
    assert not (clone / ".venv").exists()


@pytest.mark.parametrize(
    "source",
    [
        *sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("*/raftq/*/__init__.py")),
        "client/raftq/_aliases.py",
    ],
)
def test_the_quick_check_runs_existing_tests_for_every_package(tmp_path, source):
    script(tmp_path / ".ci/check", (ROOT / ".ci/check").read_text())
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    tools = tmp_path / ".venv/bin"
    for linter in ("ruff", "lint-imports", "mypy", "pyright", "python"):
        script(tools / linter, "true")
    script(tools / "git", f'[ "$1" != diff ] || echo {source}')
    script(tools / "pytest", 'echo "$@"')
    output = subprocess.check_output(["bash", ".ci/check"], cwd=tmp_path, text=True)
    paths = [word for word in output.split() if word.startswith("tests/")]
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
