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

FAIL_ON_REDIS_TOO = (
    "test_error_propagates_from_chord",
    "test_chord_header_id_duplicated_on_rabbitmq_msg_duplication",
)
"""Celery expects that, but only where a URL begins with redis://."""


def pytest_collection_modifyitems(items):
    for item in items:
        if item.originalname in FAIL_ON_REDIS_TOO:
            item.add_marker(pytest.mark.skip("Celery expects it to fail on Redis"))
        if "raftq" in os.environ["TEST_BACKEND"] and any(x in item.nodeid for x in INSIDE_REDIS):
            item.add_marker(pytest.mark.skip("looks at the keys or channels of Redis itself"))
