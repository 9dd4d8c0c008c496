"""A pytest plugin that assigns each test to one of four suites; see docs/development/tests.md.

A test is `extended` or `exclusive` if it has that mark. Otherwise, it is `quick` if its file is
listed here and it neither has the mark `slow` nor needs a database server. All other tests are
`slow`, so CI runs a new file without any registration.
"""

import pytest
from tests.support.cpu_report import CpuReport

QUICK = (
    "tests/chaos/",
    "tests/simulation/",
    "tests/integration/backup/test_restore.py",
    "tests/integration/client/test_cluster.py",
    "tests/integration/client/test_lost_replies.py",
    "tests/integration/consensus/",
    "tests/integration/parity/",
    "tests/integration/routes/",
    "tests/integration/server/test_background_acks.py",
    "tests/integration/server/test_results_and_failover.py",
    "tests/integration/transactions/test_sqlalchemy.py",
    "tests/integration/worker/test_background_acks_of_apps.py",
    "tests/integration/worker/test_durable_steps.py",
    "tests/integration/worker/test_task_side_effects.py",
    "tests/integration/worker/test_workers.py",
    "tests/property/",
    "tests/unit/",
)
"""These paths may import only the packages of the extra `test`."""
NOT_QUICK = (
    "tests/unit/app/test_collection_arguments.py",
    "tests/unit/app/test_frozen_clock.py",
    "tests/unit/app/test_numbers.py",
    "tests/unit/client/test_custom_loops.py",
    "tests/unit/client/test_green_threads.py",
    "tests/unit/common/test_asyncio_internals.py",
)
"""These import other packages."""

LONG = ("tests/chaos/", "tests/simulation/")
"""These start first, so that no process is left alone with one of them at the end."""
_SUITE_MARKS = ("extended", "exclusive", "slow")
_SERVER_FIXTURES = frozenset({"postgres_server", "mariadb_url"})


def _is_quick(path):
    return path.startswith(QUICK) and not path.startswith(NOT_QUICK)


def suite_of(item):
    return next((mark for mark in _SUITE_MARKS if item.get_closest_marker(mark)), "quick")


def pytest_addoption(parser):
    parser.addoption("--suite", choices=("quick", *_SUITE_MARKS), help="Run only this suite.")
    parser.addoption("--no-skips", action="store_true", help="Fail a test that is skipped.")
    parser.addoption("--cpu-report", action="store_true", help="Print CPU seconds by directory.")


def pytest_configure(config):
    if config.option.cpu_report:
        config.pluginmanager.register(CpuReport())


def pytest_ignore_collect(collection_path, config):
    """Do not import the files outside the quick suite, whose libraries may not be installed."""
    if config.option.suite != "quick":
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    is_needed = _is_quick(path) or any(quick.startswith(f"{path}/") for quick in QUICK)
    return None if is_needed else True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items, config):
    selected, deselected = [], []
    for item in items:
        if not _is_quick(item.nodeid) or _SERVER_FIXTURES.intersection(item.fixturenames):
            item.add_marker(pytest.mark.slow)
        applies = all(mark.args[0] for mark in item.iter_markers("only_if"))
        is_selected = applies and config.option.suite in (None, suite_of(item))
        (selected if is_selected else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = sorted(selected, key=lambda item: not item.nodeid.startswith(LONG))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return _fail_if_skipped((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_if_skipped((yield), collector.config)


def _fail_if_skipped(report, config):
    if report.skipped and config.option.no_skips:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else "Expected failure"
        report.outcome, report.longrepr = "failed", f"This run may skip nothing. {reason}"
        vars(report).pop("wasxfail", None)
    return report
