"""The programs of the guide print the documented output."""

import signal
import subprocess
import sys

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.documentation.manual import DOCS, ROOT, Page, documented_output
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.codecs import Encrypt
from raftq.local_cluster import LocalCluster

PAGES = [Page(f"guide/{path.name}") for path in sorted((DOCS / "guide").glob("*.md"))]
PAGES += map(
    Page, ("recipes/request-reply.md", "reference/code-changes.md", "reference/durable-steps.md")
)


def pages(condition):
    chosen = [page for page in PAGES if condition(page)]
    return pytest.mark.parametrize("page", chosen, ids=[page.name for page in chosen])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pages(lambda page: page.programs)
def test_programs_print_the_documented_output(cluster, tmp_path, monkeypatch, page):
    """The page's first file has the App, which a worker serves while the programs run in order.

    The programs of a page without files start their own workers.
    """
    monkeypatch.setitem(ENVIRONMENT, "TASK_KEYS", Encrypt.new_key())
    page.save_files(tmp_path)
    modules = [name.removesuffix(".py") for name in page.files]
    worker = WorkerCommand(tmp_path, cluster.addresses)
    try:
        if modules:
            worker.start_and_wait(f"{modules[0]}:app", "--lease", "3s")
        for program in page.programs:
            result = Program.run(
                [*STRICT_PYTHON, "-c", program],
                cwd=tmp_path,
                env=ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses},
                capture_output=True,
                text=True,
                timeout=60,
            )
            assert (result.returncode, problems(result.stderr)) == (0, ""), program
            assert result.stdout.splitlines() == documented_output(program), program
        if modules:
            worker.send(signal.SIGTERM)
            assert worker.wait() == 0
    finally:
        worker.end()


@pages(lambda page: page.files)
def test_examples_are_formatted(tmp_path, page):
    page.save_files(tmp_path)
    for number, program in enumerate(page.programs):
        (tmp_path / f"program{number}.py").write_text(program)
    ruff = [sys.executable, "-m", "ruff", "format", "--check", "--config", ROOT / "pyproject.toml"]
    result = subprocess.run([*ruff, "."], cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
