"""One Docker engine and one clone. Each module starts without containers or secrets."""

import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.deployment.compose_project import ComposeProject
from tests.support.deployment.docker_engine import CannotRun, DockerEngine


@pytest.fixture(scope="session")
def directory() -> Generator[Path]:
    """A directory that the unprivileged user can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(prefix="raftq-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture(scope="session")
def engine(directory: Path) -> Generator[DockerEngine]:
    own = DockerEngine(directory / "engine")
    try:
        own.__enter__()
    except CannotRun as reason:
        pytest.skip(f"no Docker engine here: {reason}")
    yield own
    own.__exit__()
    assert own.leftovers() == []


@pytest.fixture(scope="session")
def prepared(engine: DockerEngine, directory: Path) -> ComposeProject:
    project = ComposeProject(engine, directory / "clone")
    project.prepare()
    return project


@pytest.fixture(scope="module")
def clone(prepared: ComposeProject) -> Generator[ComposeProject]:
    yield prepared
    prepared.reset()
