"""The history has the log lines of each failed attempt of `raftq worker`."""

import os
import re
import sys

import pytest
from tests.support.fork_server import Program
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.nodes import wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits

KINDS = ("async", "thread", "process")
KEY = os.urandom(1_000).hex()


@pytest.fixture(scope="module")
def attempts(tmp_path_factory):
    """Run all cases on one worker and stop it at once. Return the attempts by name and end."""
    cases = [
        (kind, end) for kind in KINDS for end in ("raise", "silent", "return", "flood", "hang")
    ]
    cases += [("process", "crash"), *((f"kept_{kind}", "return") for kind in KINDS)]
    command = [sys.executable, "-m", "raftq", "worker", "tests.support.apps.logging_tasks:app"]
    with (
        LocalCluster(tmp_path_factory.mktemp("nodes"), 1) as cluster,
        Client(cluster.addresses) as client,
    ):
        ids = {
            (name, end): client.enqueue(
                "default", payload(name, f"{name}-{end}", end, KEY), max_attempts=1, max_crashes=1
            ).id
            for name, end in cases
        }
        environment = {**os.environ, "RAFTQ_ADDRESSES": cluster.addresses}
        with Program(command, env=environment) as worker:
            try:
                wait_until(
                    lambda: all(client.task(x).finished_at_ms for x in ids.values()), "ends", 90
                )
            finally:
                worker.terminate()
        return {case: client.record(each).attempts[0] for case, each in ids.items()}


def is_only_line(log, label):
    return re.fullmatch(rf"[\d:.]+Z INFO raftq.task: {label} uses \*\*\* order=7\n", log)


@pytest.mark.parametrize("kind", KINDS)
def test_a_failed_attempt_has_its_own_lines_with_secrets_masked(attempts, kind):
    assert is_only_line(attempts[kind, "raise"].log, f"{kind}-raise")
    assert attempts[kind, "silent"].log == ""


@pytest.mark.parametrize("kind", KINDS)
def test_an_attempt_that_reaches_its_time_limit_has_its_lines(attempts, kind):
    assert "TimeLimitExceeded" in attempts[kind, "hang"].error
    assert is_only_line(attempts[kind, "hang"].log, f"{kind}-hang")


def test_the_lines_of_a_killed_process_survive(attempts):
    assert attempts["process", "crash"].end == "crashed"
    assert is_only_line(attempts["process", "crash"].log, "process-crash")


@pytest.mark.parametrize("kind", KINDS)
def test_a_successful_attempt_has_lines_only_on_request(attempts, kind):
    assert (attempts[kind, "return"].end, attempts[kind, "return"].log) == ("done", "")
    assert is_only_line(attempts[f"kept_{kind}", "return"].log, f"kept_{kind}-return")


@pytest.mark.parametrize("kind", KINDS)
def test_a_long_log_is_masked_and_then_cut_to_its_end(attempts, kind):
    log = attempts[kind, "flood"].log
    assert 0 <= limits.ATTEMPT_LOG_BYTES_MAX - len(log.encode()) <= 1
    assert "shop: line 399 é" in log and "shop: *** xxx" in log and log.endswith("order=7\n")
