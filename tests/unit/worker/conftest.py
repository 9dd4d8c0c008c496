"""Forks the child processes of the process executor, because imports are most of their cost."""

import pytest
from tests.support.fork_server import Program

from raftq.worker.executors import processes


class ForkedChild(Program):
    def __init__(self, command, process_group, **options):
        # The fork server creates a process group only as part of a session.
        super().__init__(command, start_new_session=process_group == 0, **options)


@pytest.fixture(autouse=True)
def _fork_children(request, monkeypatch):
    if not request.node.get_closest_marker("fresh_processes"):
        monkeypatch.setattr(processes, "subprocess", ForkedChild.as_module())
