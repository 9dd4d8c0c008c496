"""A step's request is retried during an outage, and lends the task's slot to other groups."""

import asyncio
from unittest.mock import AsyncMock, Mock, call

import pytest

from raftq.app.durable.drivers import driver as drivers
from raftq.app.jobs.run_control import WAITS_FOR_CAPACITY, WAITS_FOR_GROUP
from raftq.protocol.errors import (
    DiskFull,
    ErrorReason,
    InvalidRequest,
    LeaseLost,
    OutcomeUnknown,
    RateLimited,
)

DOWN = OutcomeUnknown("the group is down")
LENT_AND_RETURNED = [call([WAITS_FOR_GROUP]), call(())]


@pytest.fixture
def control():
    return Mock(is_lost=False)


@pytest.fixture(params=["blocking", "async"])
def send(request, control, monkeypatch):
    """Return a function that sends one request, whose tries have the given outcomes."""
    monkeypatch.setattr(drivers, "_RETRY_SECONDS", 0)
    monkeypatch.setattr(drivers.shared_views, "is_empty", lambda: False)

    def send(*outcomes):
        access = Mock(is_live=True, client=AsyncMock(), run=Mock(side_effect=outcomes))
        if request.param == "blocking":
            return drivers.run_blocking(drivers.StepDriver(access, control).send(Mock()))
        driver = drivers.StepDriver(access, control, turns=Mock())
        return asyncio.run(driver.send(AsyncMock(side_effect=outcomes)))

    return send


def test_slot_is_lent_once_until_the_reply(send, control):
    assert send(DOWN, DOWN, "reply") == "reply"
    assert control.wait_for.call_args_list == LENT_AND_RETURNED


@pytest.mark.parametrize("error", [InvalidRequest("rejected"), asyncio.CancelledError()])
def test_slot_is_returned_when_the_request_raises(send, control, error):
    with pytest.raises(type(error)):
        send(DOWN, error)
    assert control.wait_for.call_args_list == LENT_AND_RETURNED


def test_retries_end_with_the_lease(send, control):
    control.wait_for.side_effect = lambda _: control.configure_mock(is_lost=True)
    with pytest.raises(LeaseLost):
        send(DOWN, DOWN, "reply")
    assert control.wait_for.call_args_list == LENT_AND_RETURNED


def test_slot_is_kept_while_the_group_is_only_full(send, control):
    assert send(DiskFull("the disk is full"), "reply") == "reply"
    control.wait_for.assert_not_called()


def test_slot_is_lent_while_the_leader_lacks_memory_but_not_for_other_limits(send, control):
    assert send(RateLimited("overloaded"), "reply") == "reply"
    control.wait_for.assert_not_called()
    assert send(RateLimited("short", reason=ErrorReason.MEMORY_SHORT), "reply") == "reply"
    assert control.wait_for.call_args_list == [call([WAITS_FOR_CAPACITY]), call(())]


def test_slot_is_kept_without_other_groups(send, control, monkeypatch):
    monkeypatch.setattr(drivers.shared_views, "is_empty", lambda: True)
    assert send(DOWN, "reply") == "reply"
    control.wait_for.assert_not_called()
