"""docs/examples/mailing: one small application in web servers, scripts and notebooks."""

import json
import shutil
import signal
import subprocess
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.plugin import start_pytest
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.local_cluster import LocalCluster

ROOT = Path(__file__).parents[3]
DIRECTORY = ROOT / "docs" / "examples" / "mailing"
SURROUNDINGS = Path(__file__).with_name("surroundings.py")
NOTEBOOK = DIRECTORY / "notebook.ipynb"
"""Warnings are errors, including those about unclosed sockets."""


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the examples."""
    made = tmp_path_factory.mktemp("examples") / "mailing"
    shutil.copytree(DIRECTORY, made, ignore=shutil.ignore_patterns("__pycache__", "*.sqlite3"))
    return made


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


def run(directory: Path, *command: str, addresses: str = "127.0.0.1:1") -> str:
    """Run an example program and return its stdout."""
    ended = subprocess.run(
        [*STRICT_PYTHON, *command],
        cwd=directory,
        env=ENVIRONMENT | {"RAFTQ_ADDRESSES": addresses, "PYTHONPATH": str(directory)},
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert (ended.returncode, problems(ended.stderr)) == (0, ""), ended.stdout + ended.stderr
    return ended.stdout


def worker(directory: Path, cluster: LocalCluster, target: str) -> Generator[None]:
    """Run a worker, which must stop cleanly."""
    command = WorkerCommand(directory, cluster.addresses)
    try:
        command.start_and_wait(target)
        yield
        command.send(signal.SIGTERM)
        assert command.wait() == 0
        assert not [line for line in command.log.splitlines() if '"level": "error"' in line]
    finally:
        command.end()


@pytest.fixture(scope="module")
def mail_worker(directory: Path, cluster: LocalCluster) -> Generator[None]:
    yield from worker(directory, cluster, "mailing:app")


@pytest.fixture
def django_worker(directory: Path, cluster: LocalCluster) -> Generator[None]:
    run(directory, "manage.py", "migrate", "--verbosity=0")
    yield from worker(directory, cluster, "mailsite.worker:app")


def test_the_tests_of_the_examples_pass_without_a_cluster(directory: Path) -> None:
    running = start_pytest(directory, "-W", "error", "-q", is_fresh=True)
    stdout, _ = running.communicate(timeout=90)
    assert running.returncode == 0, stdout
    assert "9 passed" in stdout


def test_a_task_runs_without_a_cluster(directory: Path) -> None:
    """This does not use `run`, because the App logs a warning."""
    ended = subprocess.run(
        [*STRICT_PYTHON, "without_cluster.py"],
        cwd=directory,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert (ended.returncode, ended.stdout) == (0, "Hello to ada@example.org\n"), ended.stderr
    assert problems(ended.stderr) == "without_cluster\n"


def test_the_tests_of_the_django_site_pass_without_a_cluster(directory: Path) -> None:
    ended = subprocess.run(
        [*STRICT_PYTHON, "manage.py", "test", "mailsite"],
        cwd=directory,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert ended.returncode == 0, ended.stderr
    assert "Ran 4 tests" in ended.stderr


@pytest.mark.usefixtures("mail_worker")
@pytest.mark.parametrize(("mode", "mails"), [("fastapi", 2), ("flask", 4)])
def test_web_server_enqueues_and_returns_the_result(
    directory: Path, cluster: LocalCluster, mode: str, mails: int
) -> None:
    stdout = run(directory, str(SURROUNDINGS), mode, addresses=cluster.addresses)
    assert stdout.splitlines() == ["Hello to a@example.org"] * mails


@pytest.mark.usefixtures("django_worker")
def test_django_enqueues_when_it_has_committed(directory: Path, cluster: LocalCluster) -> None:
    stdout = run(directory, str(SURROUNDINGS), "django", addresses=cluster.addresses)
    assert stdout.splitlines() == ["confirmed", "1 enqueued", "confirmed"]


@pytest.mark.usefixtures("mail_worker")
def test_script_exits_cleanly_without_closing_the_app(
    directory: Path, cluster: LocalCluster
) -> None:
    stdout = run(directory, "script.py", addresses=cluster.addresses)
    assert stdout.splitlines() == ["50 of 100", "100 of 100", "5050 words"]


@pytest.mark.usefixtures("mail_worker")
def test_notebook_cells_produce_the_saved_outputs(directory: Path, cluster: LocalCluster) -> None:
    shown = [
        text
        for cell in json.loads(NOTEBOOK.read_text())["cells"]
        for output in cell.get("outputs", [])
        for text in output["data"]["text/plain"]
    ]
    stdout = run(directory, str(SURROUNDINGS), "notebook", addresses=cluster.addresses)
    assert stdout.splitlines() == shown and len(shown) == 4
