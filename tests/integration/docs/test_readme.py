"""The README's steps from an empty directory to a producer, a worker and a schedule.

Everything runs from the built wheel, in its own virtual environment.
"""

import json
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.documentation.manual import ROOT, Page, documented_output
from tests.support.ports import free_base_port
from tests.support.real_nodes.clusters import ENVIRONMENT, raftq_inside
from tests.support.real_nodes.nodes import wait_until

README = Page("../README.md")
WAIT_SECONDS = 60.0
PLAIN = {name: value for name, value in ENVIRONMENT.items() if name != "PYTHONPATH"}
PLAIN.pop("PYTHONDONTWRITEBYTECODE", None)  # The first import of a module compiles it for all.


@pytest.fixture(scope="module")
def bin_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A virtual environment in which the wheel is installed, and nothing of the source tree."""
    directory = tmp_path_factory.mktemp("wheel")

    def run(*words: str | Path) -> None:
        subprocess.run([sys.executable, "-m", *words], check=True, cwd=ROOT, env=PLAIN)

    run("hatchling", "build", "-t", "wheel", "-d", directory)
    run("venv", "--without-pip", directory / "venv")
    (built,) = directory.glob("*.whl")
    options = ("--quiet", "--disable-pip-version-check", "--no-compile")
    run("pip", "--python", directory / "venv", "install", *options, built)
    return directory / "venv" / "bin"


@pytest.fixture(scope="module")
def addresses(bin_directory: Path, tmp_path_factory: pytest.TempPathFactory) -> Generator[str]:
    """The addresses of the nodes that `raftq dev` starts."""
    command: list[str | Path] = [
        bin_directory / "raftq",
        "dev",
        "--json",
        "--base-port",
        str(free_base_port()),
    ]
    temporary = PLAIN | {"TMPDIR": str(tmp_path_factory.mktemp("dev"))}
    with subprocess.Popen(command, env=temporary, stdout=subprocess.PIPE, text=True) as running:
        try:
            assert running.stdout is not None
            yield json.loads(running.stdout.readline())["addresses"]
        finally:
            running.terminate()


def schedule_runs(addresses: str) -> int:
    listed = json.loads(raftq_inside("schedule", "list", "--json", RAFTQ_ADDRESSES=addresses).out)
    return sum(schedule["runs"] for schedule in listed["schedules"])


def test_a_new_user_gets_a_producer_a_worker_and_a_schedule_to_work(
    bin_directory: Path, addresses: str, tmp_path: Path
) -> None:
    README.save_files(tmp_path)
    (producer,) = README.programs
    raftq, python = bin_directory / "raftq", bin_directory / "python"
    environment = PLAIN | {"RAFTQ_ADDRESSES": addresses}
    worker = subprocess.Popen([raftq, "worker", "mail:app"], cwd=tmp_path, env=environment)
    try:
        finished = subprocess.run(
            [python, "-c", producer],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=True,
            timeout=WAIT_SECONDS,
        )
        assert finished.stdout.splitlines() == documented_output(producer)
        wait_until(lambda: schedule_runs(addresses), "a scheduled task", WAIT_SECONDS, 0.2)
    finally:
        worker.terminate()
        assert worker.wait(WAIT_SECONDS) == 0


def test_installed_package_is_a_single_typed_package(bin_directory: Path, tmp_path: Path) -> None:
    code = (
        "import raftq; from raftq import App; from importlib.resources import files; "
        "print(len(raftq.__path__), *sorted(each.name for each in files(raftq).iterdir() "
        "if each.is_file()))"
    )
    command = [bin_directory / "python", "-c", code]
    finished = subprocess.run(
        command, cwd=tmp_path, env=PLAIN, capture_output=True, text=True, check=True
    )
    assert finished.stdout.split() == [
        "1",
        "__init__.py",
        "__main__.py",
        "_aliases.py",
        "codecs.py",
        "py.typed",
    ]
