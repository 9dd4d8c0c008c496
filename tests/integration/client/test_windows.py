"""Runs the tests in `tests/support/windows` in an imitation of Windows."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.processes import kill_tree
from tests.support.real_nodes.clusters import ENVIRONMENT, start_raftq
from tests.support.real_nodes.secured import SecuredCluster

ROOT = Path(__file__).parents[3]
WINDOWS = ROOT / "tests/support/windows"
IMITATION = {"PYTHONPATH": str(WINDOWS / "imitation"), "PYTHONWARNDEFAULTENCODING": "1"}
# The fixtures of the other tests need `fork`.
PYTEST = ("-m", "pytest", "--noconftest", "-p", "no:cacheprovider", "-q")
# Pytest replaces the imitation's filters.
PYTEST += ("-o", "filterwarnings=error\nignore::EncodingWarning\nerror::EncodingWarning:raftq[.]")


def on_windows(*arguments, **variables):
    return subprocess.run(
        [sys.executable, *map(str, arguments)],
        cwd=ROOT,
        env=ENVIRONMENT | IMITATION | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="cp1252",
        errors="replace",
        check=False,
    )


def test_windows_imports_and_tests_an_app():
    ended = on_windows(*PYTEST, WINDOWS / "without_nodes.py")
    assert ended.returncode == 0, ended.stdout


def test_windows_enqueues_and_reads_results_with_tls_and_a_token(tmp_path):
    with SecuredCluster(tmp_path) as cluster:
        variables = cluster.variables
        with start_raftq(
            "worker", "tests.support.windows.shop:app", PYTHONPATH=str(ROOT), **variables
        ) as worker:
            try:
                ended = on_windows(*PYTEST, WINDOWS / "with_nodes.py", **variables)
            finally:
                kill_tree(worker)
    assert ended.returncode == 0, ended.stdout


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("import fcntl", "ModuleNotFoundError"),
        ("from os import register_at_fork", "ImportError"),
        ("import socket; socket.AF_UNIX", "AttributeError"),
        ("import ctypes; ctypes.CDLL(None)", "TypeError"),
        ("import asyncio; asyncio.new_event_loop().add_reader(0, print)", "NotImplementedError"),
        ("open('README.md')", "EncodingWarning"),
    ],
)
def test_the_imitation_rejects_what_windows_lacks(code, error):
    inside_raftq = f"import raftq.codecs; exec({code!r}, vars(raftq.codecs))"
    assert f"\n{error}: " in on_windows("-c", inside_raftq).stdout
