"""A forked program behaves like one that `subprocess` starts."""

import os
import signal
import subprocess
import sys

import pytest
from tests.support.fork_server import Program

REPORT = """
import atexit, logging.handlers, os, sys
logging.root.addHandler(logging.handlers.MemoryHandler(9, target=logging.StreamHandler()))
logging.warning("buffered until the exit")
atexit.register(print, "exit handler")
print(__name__, sys.argv, sys.orig_argv, sys.path, os.getcwd(), os.environ["COLOR"], input())
print(os.getsid(0) == os.getpid(), len(os.listdir("/dev/fd")), file=sys.stderr)
sys.exit(7)
"""


@pytest.mark.parametrize("words", [["-c", REPORT], ["-m", "report"], ["report.py"]], ids="cms")
def test_program_has_the_same_surroundings(tmp_path, words):
    (tmp_path / "report.py").write_text(REPORT)
    command = [sys.executable, *words, "word"]
    options = {"input": b"line", "capture_output": True, "cwd": tmp_path, "start_new_session": True}
    options["env"] = os.environ | {"COLOR": "red", "PYTHONPATH": "/library"}
    assert vars(Program.run(command, **options)) == vars(subprocess.run(command, **options))


def test_program_starts_with_raftq_imported():
    command = [sys.executable, "-c", "import sys; print('raftq.node.main' in sys.modules)"]
    assert Program.run(command, capture_output=True).stdout == b"True\n"


def test_uncaught_exception_is_a_failure():
    with pytest.raises(subprocess.CalledProcessError) as raised:
        Program.run([sys.executable, "-c", "assert 1 > 2"], capture_output=True, check=True)
    assert b"AssertionError" in raised.value.stderr


def test_wait_times_out_and_then_reports_the_signal():
    with Program([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as program:
        with pytest.raises(subprocess.TimeoutExpired):
            program.wait(0.01)
        program.terminate()
        assert program.wait() == -signal.SIGTERM
