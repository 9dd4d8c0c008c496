"""What the tests of replays share: steps that log their calls, and a way to run a task out."""

from collections import Counter


class Down(Exception):
    """The failure of a step."""


class Calls(list):
    """The names of the steps' functions that have run, in order."""

    def __init__(self, **failures):
        super().__init__()
        self.failures = Counter(failures)
        """By name, how many more calls fail."""

    def do(self, name):
        self.append(name)
        if self.failures[name]:
            self.failures[name] -= 1
            raise Down(name)
        return name

    async def ado(self, name):
        return self.do(name)

    def step(self, run, name):
        return run.step(name, self.do, name)

    def astep(self, run, name):
        return run.astep(name, self.ado, name)


def run_out(testing, job):
    """Run a task through its sleeps and retries, and return its state."""
    for _ in range(30):
        testing.run_pending(fail_fast=False)
        if (state := job.status().state) in ("done", "dead"):
            return state
        testing.advance("10m")
    raise AssertionError(f"the task is still {state}")


def retry(testing, job, **options):
    with testing.client() as client:
        client.retry(job.id, **options)
    return testing.app.job(job.id)
