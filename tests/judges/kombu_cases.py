"""The tests that kombu has for every transport, with the fixtures that each must bring."""

import os
import socket

import kombu
import pytest
from t.integration import common

URL = os.environ["TEST_BROKER"]
SCHEME = URL.partition(":")[0]
if SCHEME == "redis":  # It has tests of its own for priorities, which it orders otherwise.
    from t.integration.test_redis import test_RedisPriority as Priority
else:
    Priority = common.BasePriority


@pytest.fixture
def connection():
    return kombu.Connection(URL)


@pytest.fixture
def nobody():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"{SCHEME}://127.0.0.1:{closed.getsockname()[1]}"


@pytest.fixture
def invalid_connection(nobody):
    return kombu.Connection(nobody)


@pytest.fixture
def failover_connection(nobody):
    return kombu.Connection(f"{nobody};{URL.partition(',')[0]}")


class test_basics(common.BasicFunctionality): ...


class test_exchanges(common.BaseExchangeTypes): ...


class test_time_to_live(common.BaseTimeToLive): ...


class test_priority(Priority): ...


class test_message(common.BaseMessage): ...


class test_event_loop(common.BaseEventLoop): ...


class test_failover(common.BaseFailover):
    @pytest.mark.xfail(SCHEME == "raftq", reason="reads the port of a connection; ours has several")
    def test_failover_switches_to_alternate_url(self, failover_connection):
        super().test_failover_switches_to_alternate_url(failover_connection)
