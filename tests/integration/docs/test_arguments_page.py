"""The programs of docs/reference/arguments.md print the documented output."""

import signal

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.documentation.manual import Page, documented_output
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.local_cluster import LocalCluster

PAGE = Page("reference/arguments.md")
PROGRAMS = dict(zip(PAGE.files, PAGE.programs, strict=True))
"""Each file has an App of its own, and is followed by the program that uses it."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.mark.parametrize(("file", "program"), PROGRAMS.items(), ids=PROGRAMS)
def test_program_prints_the_documented_output(cluster, tmp_path, file, program):
    PAGE.save_files(tmp_path)
    worker = WorkerCommand(tmp_path, cluster.addresses)
    try:
        worker.start_and_wait(f"{file.removesuffix('.py')}:app")
        result = Program.run(
            [*STRICT_PYTHON, "-c", program],
            cwd=tmp_path,
            env=ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses},
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert (result.returncode, problems(result.stderr)) == (0, "")
        assert result.stdout.splitlines() == documented_output(program)
        worker.send(signal.SIGTERM)
        assert worker.wait() == 0
    finally:
        worker.end()
