"""The recipe with 1,000 tenants keeps its limits through a failover, and its checks can fail."""

import runpy
import subprocess
import sys

import pytest
from tests.support.documentation.manual import DOCS

EXAMPLE = DOCS / "examples" / "tenants"
ledger = runpy.run_path(str(EXAMPLE / "export_ledger.py"))
pytestmark = pytest.mark.failover


def run(*arguments):
    command = [sys.executable, EXAMPLE / "noisy_tenant.py", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=280)


def test_no_limit_is_exceeded_and_no_tenant_starves():
    finished = run()
    assert finished.returncode == 0, finished.stdout + finished.stderr
    assert "killed the leader" in finished.stdout


def test_the_check_fails_for_calls_without_keys():
    finished = run("--unlimited")
    assert finished.returncode == 1, finished.stdout + finished.stderr
    assert "FAILED running at once, for one tenant" in finished.stdout
    assert "FAILED noisy tasks ahead" in finished.stdout


def others(count):
    return [f"tenant-{number}" for number in range(count)]


@pytest.mark.parametrize(
    ("failing", "allowed", "tenants", "gap_ms", "seconds"),
    [
        ("running at once, in total", 20, others, 100, 60),
        ("running at once, for one tenant", 2, lambda count: ["a"] * count, 100, 60),
        ("burst above 200/s, in total", 10, others, 0, 0),
        ("burst above 10/s, for one tenant", 1, lambda count: ["a"] * count, 98, 0),
        ("noisy tasks ahead of another tenant", 5, lambda n: ["noisy"] * (n - 1) + ["a"], 100, 0),
    ],
)
def test_each_check_fails_just_beyond_its_bound(failing, allowed, tenants, gap_ms, seconds):
    def failed(count):
        entries = [ledger["Entry"]("noisy", 1, -1, 0, -2, -1)]
        for n, tenant in enumerate(tenants(count)):
            entries.append(ledger["Entry"](tenant, 1, n, 1_000 + n * gap_ms, n, n + seconds + 0.5))
        return [
            check.name for check in ledger["checks"](entries, [], "noisy") if not check.has_passed
        ]

    assert (failed(allowed), failed(allowed + 1)) == ([], [failing])


def test_a_tenant_without_an_attempt_fails_the_check():
    entries = [ledger["Entry"]("noisy", 1, 1, 0, 0, 1)]
    assert [x.measured for x in ledger["checks"](entries, ["a"], "noisy") if not x.has_passed] == [
        1
    ]
