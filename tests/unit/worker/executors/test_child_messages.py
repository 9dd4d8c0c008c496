"""An interrupt never cuts a message of a child process in two, and is never lost."""

import signal
from unittest.mock import Mock

import pytest

from raftq.app.execution.outcomes import Interrupted
from raftq.worker.executors.child import Child
from raftq.worker.executors.child_messages import ChildReady, frame


def test_interrupt_during_a_message_is_raised_after_it():
    def send_while_interrupted(data):
        child._on_signal(signal.SIGTERM, None)
        sent.append(data)

    child, sent = Child(Mock(sendall=send_while_interrupted), -1), []
    child._is_running = child.is_stopping = True
    with pytest.raises(Interrupted):
        child.send_whole(ChildReady())
    assert sent == [frame(ChildReady())]
