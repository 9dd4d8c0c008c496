"""A forked child does its job, and dies with its parent."""

import gc
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tests.support.processes import is_running, signal_all

from raftq.consensus.background.forked_child import ForkedChild
from raftq.protocol.errors import CorruptRecord

WAIT_SECONDS = 20.0
PARENT = """
import os, sys, time
from pathlib import Path
from raftq.consensus.background.forked_child import ForkedChild

def job():
    Path(sys.argv[1]).write_text(str(os.getpid()))
    time.sleep(600)

ForkedChild().start(job)
time.sleep(600)
"""


def until_ended(child: ForkedChild) -> bool:
    deadline = time.monotonic() + WAIT_SECONDS
    while (succeeded := child.poll()) is None:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return succeeded


def test_success_of_the_child_is_reported(tmp_path: Path) -> None:
    child = ForkedChild()
    child.start(lambda: (tmp_path / "done").touch())
    assert until_ended(child)
    assert (tmp_path / "done").exists()


def test_frozen_objects_stay_frozen_after_a_fork() -> None:
    gc.freeze()
    try:
        frozen = gc.get_freeze_count()
        child = ForkedChild()
        child.start(lambda: None)
        assert until_ended(child)
        # Some of them may have ended by themselves meanwhile.
        assert gc.get_freeze_count() > frozen / 2 and gc.isenabled()
    finally:
        gc.unfreeze()


def test_a_job_that_raises_has_failed() -> None:
    def job() -> None:
        raise ValueError("no room")

    child = ForkedChild()
    child.start(job)
    assert not until_ended(child)


def test_a_job_that_meets_damage_stops_the_node() -> None:
    def job() -> None:
        raise CorruptRecord("a byte is wrong")

    child = ForkedChild()
    child.start(job)
    with pytest.raises(CorruptRecord, match="is damaged"):
        until_ended(child)
    assert child.poll() is False, "the error is raised once"


def test_a_child_has_the_files_that_it_was_given_and_no_other(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"content")
    given = [os.open(tmp_path / "file", os.O_RDONLY) for _ in range(3)]
    other = os.open(tmp_path / "file", os.O_RDONLY)
    (tmp_path / "file").unlink()

    def job() -> None:
        for each in given:
            assert os.pread(each, 7, 0) == b"content"
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(other)

    child = ForkedChild()
    child.start(job, [given[2], given[0], given[1], given[0], -1])
    assert until_ended(child)
    for each in (*given, other):
        os.close(each)


def test_a_stopped_child_is_gone() -> None:
    child = ForkedChild()
    child.start(lambda: time.sleep(600))
    child.stop()
    assert child.poll() is False


@pytest.mark.only_if(sys.platform == "linux", reason="only Linux ends a child with its parent")
def test_a_child_dies_with_its_killed_parent(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    parent = subprocess.Popen([sys.executable, "-c", PARENT, str(pid_file)])
    deadline = time.monotonic() + WAIT_SECONDS
    try:
        while not pid_file.exists() or not pid_file.read_text():
            assert time.monotonic() < deadline
            time.sleep(0.01)
    finally:
        parent.kill()
        parent.wait(WAIT_SECONDS)
    pid = int(pid_file.read_text())
    try:
        while is_running(pid):
            assert time.monotonic() < deadline, "the child outlived its parent"
            time.sleep(0.01)
    finally:
        signal_all([pid], signal.SIGKILL)


def test_a_node_with_threads_forks_although_warnings_are_errors():
    program = """
import threading, time
from raftq.consensus.background.forked_child import ForkedChild
threading.Thread(target=threading.Event().wait, daemon=True).start()
child = ForkedChild()
child.start(lambda: None)
while (succeeded := child.poll()) is None:
    time.sleep(0.01)
assert succeeded
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=60)
