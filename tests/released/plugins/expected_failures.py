"""A pytest plugin that accepts exactly the failures that a file lists and explains."""

import traceback
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import pytest

Text = Annotated[str, msgspec.Meta(min_length=1)]


class Failure(msgspec.Struct, forbid_unknown_fields=True):
    reason: Literal[
        "internal", "wording", "wrong-result", "lifted-rejection", "ordered-change", "dependency"
    ]
    change: Text
    error: Text
    file: Text
    tests: list[Text]


class Expectations(msgspec.Struct, forbid_unknown_fields=True):
    new_warnings: list[Text] = []
    failure: list[Failure] = []


def pytest_addoption(parser):
    parser.addoption("--expected-failures", type=Path, help="The file that lists them.")
    parser.addoption("--every-expected-failure", action="store_true", help="Each one must occur.")


def pytest_configure(config):
    path = config.option.expected_failures
    try:
        expectations = msgspec.toml.decode(path.read_text("utf-8-sig"), type=Expectations)
    except msgspec.DecodeError as error:
        raise pytest.UsageError(f"{path}: {error}") from None
    for category in expectations.new_warnings:
        config.addinivalue_line("filterwarnings", f"ignore::{category}")
    config.pluginmanager.register(ExpectedFailures(expectations.failure))


class ExpectedFailures:
    def __init__(self, failures):
        self._failures = {
            f"{failure.file}::{test}": failure for failure in failures for test in failure.tests
        }
        self._unseen = set(self._failures)

    # This is the outermost wrapper, because `--no-skips` rejects every other expected failure.
    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        failure = self._failures.get(self._listed_name(item.nodeid))
        if failure is None:
            return report
        if report.passed and report.when == "call":
            report.outcome, report.longrepr = "failed", "It passes; remove its expected failure."
        elif report.failed and call.excinfo is not None:
            if call.excinfo.errisinstance(ImportError):
                report.sections.append(("A move excuses no test", "List it in moves.py."))
            elif failure.error in "".join(traceback.format_exception(call.excinfo.value)):
                report.outcome, report.wasxfail = "skipped", f"{failure.reason}: {failure.change}"
            else:
                report.sections.append(("Another error was expected", failure.error))
        return report

    def pytest_runtest_logreport(self, report):
        self._unseen.discard(self._listed_name(report.nodeid))

    def pytest_sessionfinish(self, session):
        is_controller = not hasattr(session.config, "workerinput")
        if is_controller and session.config.option.every_expected_failure and self._unseen:
            print("\nThese expected failures did not run:", *sorted(self._unseen), sep="\n")
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def _listed_name(self, nodeid):
        """A name without parameters stands for all cases of the test."""
        return nodeid if nodeid in self._failures else nodeid.partition("[")[0]
