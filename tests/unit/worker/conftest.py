"""Forks the child processes of the process executor, because imports are most of their cost."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.fork_server import Program

from raftq.worker.executors import child_process


class ForkedChild:
    """The part of `asyncio.subprocess.Process` that the executor uses."""

    def __init__(self, program):
        self._program = program
        self.pid = program.pid

    @classmethod
    async def start(cls, *command, process_group=None, **options):
        # The fork server creates a process group only as part of a session.
        return cls(Program(command, start_new_session=process_group == 0, **options))

    async def wait(self):
        while self._program.poll() is None:
            await asyncio.sleep(0.01)
        return self._program.returncode


@pytest.fixture(autouse=True)
def _fork_children(request, monkeypatch):
    if not request.node.get_closest_marker("fresh_processes"):
        forking = SimpleNamespace(**vars(asyncio) | {"create_subprocess_exec": ForkedChild.start})
        monkeypatch.setattr(child_process, "asyncio", forking)
