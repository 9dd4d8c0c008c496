"""The top-level package: `from raftq import App`, `python -m raftq` and `raftq.__version__`."""

import subprocess
import sys
from importlib import import_module
from importlib.metadata import version

import pytest
from tests.support.real_nodes.clusters import ENVIRONMENT

import raftq
import raftq.app


def python(*arguments: str) -> str:
    return subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, check=True, env=ENVIRONMENT
    ).stdout


def test_raftq_and_raftq_app_export_the_same_names() -> None:
    assert raftq.__version__ == version("raftq")
    for name in raftq.__all__:
        assert getattr(raftq, name) is getattr(raftq.app, name)
    assert raftq.__all__ == raftq.app.__all__
    assert {"TaskFailed", "ResultTimeout", "RaftqError", "Task", "backoff"} <= set(raftq.__all__)
    assert {*raftq.__all__, "__version__"} <= set(dir(raftq))


def test_a_misspelled_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match=r"'raftq' has no attribute 'Appp'"):
        _ = raftq.Appp  # type: ignore[attr-defined]  # The typo is the point.


def test_importing_the_package_is_lazy() -> None:
    loaded = python("-c", "import raftq, sys; print(*sys.modules)").split()
    assert [each for each in loaded if each.startswith("raftq.")] == ["raftq._aliases"]
    assert not {"asyncio", "msgspec", "importlib.metadata"} & set(loaded)


def test_the_package_runs_as_the_cli() -> None:
    assert python("-m", "raftq", "--version") == python("-m", "raftq.cli.main", "--version")


def test_a_moved_package_keeps_its_submodules() -> None:
    assert import_module("raftq.worker.jobs.job") is import_module("raftq.app.jobs.job")
    with pytest.raises(ModuleNotFoundError):
        import_module("raftq.worker.jobs.missing")


def test_moved_submodules_are_still_attributes_of_the_worker_package() -> None:
    program = "import raftq.worker; print(raftq.worker.errors.TaskFailed is raftq.TaskFailed)"
    assert python("-c", program) == "True\n"
