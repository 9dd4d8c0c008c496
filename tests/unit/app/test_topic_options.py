"""The headers and options of a message are validated like those of a call."""

from uuid import UUID

import pytest

from raftq import App, Hook, current
from raftq.protocol.errors import InvalidRequest


def received_header(value):
    class AddRequest(Hook):
        def enqueuing(self, outgoing):
            outgoing.headers["request"] = value

    app = App(hooks=[AddRequest()])
    app.task(name="listener", on="news")(lambda: current().headers["request"])
    with app.testing() as testing:
        app.publish("news")
        return testing.run_one().result


def test_header_that_is_encoded_as_a_string_arrives():
    assert received_header(UUID(int=1)) == str(UUID(int=1))


def test_header_that_no_listener_could_read_is_rejected():
    with pytest.raises(InvalidRequest, match="request"):
        received_header(1)


def test_timeout_warns_that_it_does_not_limit_the_listeners():
    with pytest.warns(UserWarning, match="timeout"):
        App().topic("news", timeout="1s")
