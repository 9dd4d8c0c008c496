"""A plugin for Celery's tests: many run only if the URL of the backend begins with "redis"."""

import os

import pytest
from celery.app.backends import BACKEND_ALIASES

pytest_plugins = ["celery.contrib.pytest"]
BACKEND_ALIASES["redislike"] = "raftq.celery.backend:Backend"
INSIDE_REDIS = (
    "test_redis_backend.py",
    "test_task_redis_result_backend",
    "subscribed_channels",
    "test_chord_on_error",
)


def pytest_collection_modifyitems(items):
    for item in items:
        if "raftq" in os.environ["TEST_BACKEND"] and any(x in item.nodeid for x in INSIDE_REDIS):
            item.add_marker(pytest.mark.skip("looks at the keys or channels of Redis itself"))
