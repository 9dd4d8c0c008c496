"""The places where the suite's tasks run. A test uses only what they have in common."""

import asyncio

import pytest
from tests.support.real_nodes.clusters import wait_until

from raftq import TaskFailed

SECONDS = 60
_TICK_MS = 20


class Site:
    """A cluster and a worker for the suite's App. `client` is a low-level client."""

    def __init__(self, client):
        self.client = client

    def until(self, condition):
        """Let tasks run and time pass until a condition holds."""
        raise NotImplementedError

    def crash(self, job):
        """Let the next attempt of a job that calls `crash_on_a_real_worker` crash."""
        raise NotImplementedError

    def finished(self, job):
        """Return the job's status once it has finished."""
        self.until(lambda: job.status().finished_at is not None)
        return job.status()

    def result(self, job):
        self.finished(job)
        return job.result()

    def failure(self, job):
        with pytest.raises(TaskFailed) as failed:
            self.result(job)
        return failed.value

    def suspended(self, job, name):
        """Return the job's steps once it waits at the step `name`."""
        self.until(lambda: (wait := job.steps().wait) is not None and wait.name == name)
        return job.steps()


class RealSite(Site):
    def until(self, condition):
        wait_until(condition, SECONDS)

    def crash(self, job):
        wait_until(lambda: job.status().crashes, SECONDS)


class MemorySite(Site):
    """Testing mode. With `is_async`, tasks run through the async methods."""

    def __init__(self, client, testing, is_async):
        super().__init__(client)
        self._testing, self._is_async = testing, is_async

    def until(self, condition):
        for _ in range(SECONDS * 1_000 // _TICK_MS):
            if self._is_async:
                asyncio.run(self._testing.arun_pending(fail_fast=False))
            else:
                self._testing.run_pending(fail_fast=False)
            if condition():
                return
            self._testing.advance(f"{_TICK_MS}ms")
        raise TimeoutError("the condition did not hold in time")

    def crash(self, job):
        assert self._testing.kill_worker().id == job.id
