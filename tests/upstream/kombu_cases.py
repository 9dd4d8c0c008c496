"""Runs kombu's generic transport tests, and provides the fixtures that they need."""

import os
import socket

import kombu
import pytest
from t.integration import common, test_redis

URL = os.environ["TEST_BROKER"]
SCHEME = URL.partition(":")[0]


@pytest.fixture
def connection():
    return kombu.Connection(URL)


@pytest.fixture
def closed_url():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"{SCHEME}://127.0.0.1:{closed.getsockname()[1]}"


@pytest.fixture
def invalid_connection(closed_url):
    return kombu.Connection(closed_url)


@pytest.fixture
def failover_connection(closed_url):
    return kombu.Connection(f"{closed_url};{URL.partition(',')[0]}")


class test_basics(common.BasicFunctionality): ...


class test_exchanges(common.BaseExchangeTypes): ...


class test_time_to_live(common.BaseTimeToLive): ...


class test_priority(test_redis.test_RedisPriority):
    @pytest.fixture
    def connection(self):
        return kombu.Connection(URL, transport_options={"first_priority": 0})


@pytest.mark.skipif(SCHEME == "redis", reason="Redis runs priority 0 first")
class test_default_priority(common.BasePriority):
    # These expect several messages from one drain_events, as on AMQP. Redis has its own versions.
    test_publish_consume = test_publish_requeue_consume = None


class test_message(common.BaseMessage): ...


class test_event_loop(getattr(common, "BaseEventLoop", object)): ...  # Older versions lack it.


class test_failover(common.BaseFailover):
    @pytest.mark.skipif(
        not hasattr(common.BaseFailover, "test_failover_switches_to_alternate_url"),
        reason="this version of kombu does not have the test",
    )
    @pytest.mark.xfail(SCHEME == "raftq", reason="reads the port of a connection; ours has several")
    def test_failover_switches_to_alternate_url(self, failover_connection):
        super().test_failover_switches_to_alternate_url(failover_connection)
