"""An error that offers `--from-step` keeps its warning, however many steps it would repeat."""

import re

from raftq import App, current


def test_a_long_list_is_shortened_and_counts_the_rest():
    app = App()

    @app.durable(max_attempts=1)
    def payroll(cents: int) -> None:
        for person in range(300):
            current().step(f"pay-employee-{person}", abs, cents)
        raise OSError

    with app.testing() as testing, testing.client() as client:
        job = payroll.enqueue(1)
        testing.run_pending(fail_fast=False)
        client.retry(job.id, args=[2])
        testing.run_pending(fail_fast=False)
        error = job.status().errors[-1]
    names, more = re.search(r"it repeats: (.*?) and (\d+) more.*--dry-run", error).groups()
    assert names.split(", ") == [f"pay-employee-{n}" for n in range(300 - int(more))]
