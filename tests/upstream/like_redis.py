"""A plugin that enables the many Celery tests that only run if the backend URL starts with
"redis"."""

import os
from functools import partialmethod

import pytest
import redis
from celery.app.backends import BACKEND_ALIASES

pytest_plugins = ["celery.contrib.pytest"]
BACKEND_ALIASES["redislike"] = "raftq.celery.backend:Backend"
# The tests of Celery 5.3 ignore REDIS_PORT, and would use whatever listens on the default port.
redis.Redis.__init__ = partialmethod(redis.Redis.__init__, port=int(os.environ["REDIS_PORT"]))
OTHER_HOSTS = ("test_run_worker", "test_request_backend_down.py")
"""These connect to fixed addresses instead of the broker and the backend under test."""
INSIDE_REDIS = (
    "test_redis_backend.py",
    "test_task_redis_result_backend",
    "subscribed_channels",
    "test_chord_on_error",
)

FAIL_ON_REDIS_TOO = (
    "test_error_propagates_from_chord",
    "test_chord_header_id_duplicated_on_rabbitmq_msg_duplication",
)
"""Celery expects these to fail, but only if the URL starts with redis://."""


def pytest_collection_modifyitems(items):
    for item in items:
        if any(each in item.nodeid for each in OTHER_HOSTS):
            item.add_marker(pytest.mark.skip("connects to a server that this run did not start"))
        if item.originalname in FAIL_ON_REDIS_TOO:
            item.add_marker(pytest.mark.skip("Celery expects it to fail on Redis"))
        if "raftq" in os.environ["TEST_BACKEND"] and any(x in item.nodeid for x in INSIDE_REDIS):
            item.add_marker(pytest.mark.skip("looks at the keys or channels of Redis itself"))
