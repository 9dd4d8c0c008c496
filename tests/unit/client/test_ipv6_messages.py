"""Errors write an IPv6 address in brackets, so that its port can be distinguished."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.asyncs import asynchronous, within

from raftq.client.event_subscriptions import EventStream, WantedEvents
from raftq.client.transport.attempt_timeout import AttemptTimeouts
from raftq.protocol.errors import CommitTimeout, EventsLost, NoLeader
from raftq.protocol.events import Position

ADDRESS = ("::1", 7601)
IN_BRACKETS = r"\[::1\]:7601"


@asynchronous
async def test_timeout_has_the_address_in_brackets():
    loop = asyncio.get_running_loop()
    answer, now = loop.create_future(), loop.time()
    connection = Mock(grace_seconds=0, last_progress_at=now, last_received_at=now, queued_calls=set)
    AttemptTimeouts(connection, Mock(), ADDRESS).track(answer, now, deadline=now, given_up=0)
    with pytest.raises(CommitTimeout, match=IN_BRACKETS):
        await within(5, answer)


@pytest.mark.parametrize(("cluster_id", "error"), [("", NoLeader), ("other", EventsLost)])
@asynchronous
async def test_rejected_subscription_has_the_address_in_brackets(cluster_id, error):
    links = [(Mock(), "first", Position(0)), (Mock(), cluster_id, Position(0))]
    stream = EventStream(Mock(link=AsyncMock(side_effect=links)), WantedEvents(), None, 1)
    await stream._subscribed(ADDRESS, 1)
    with pytest.raises(error, match=IN_BRACKETS):
        await stream._subscribed(ADDRESS, 1)
