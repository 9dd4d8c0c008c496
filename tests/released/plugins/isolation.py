"""Keeps the garbage of one of the release's tests from failing another."""

import gc

_LEAVES_FAILED_TASK = "test_timeout_of_a_listener_keeps_running_during_a_loop_of_sleeps"
"""asyncio logs that task's exception when it is collected, and later tests expect an empty log."""


def pytest_runtest_teardown(item):
    if getattr(item, "originalname", None) == _LEAVES_FAILED_TASK:
        gc.collect()
