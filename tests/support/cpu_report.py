"""A pytest plugin that prints the CPU seconds of the tests and their programs by directory."""

import os
from collections import Counter
from pathlib import PurePosixPath

import pytest
from tests.support import processes

_FILES_SHOWN = 10


def _cpu_seconds():
    """Return the time of this process and those below it, running or finished."""
    return sum(os.times()[:4]) + sum(
        map(processes.cpu_seconds, processes.descendants(os.getpid())[1:])
    )


class CpuReport:
    """Measures after each file. It misses a process that outlives its parent."""

    def __init__(self):
        self._files = Counter()
        self._counted_seconds = 0.0
        self._unreported = {}

    def _charge(self, name):
        before, self._counted_seconds = self._counted_seconds, _cpu_seconds()
        self._unreported[name] = max(0.0, self._counted_seconds - before)

    def pytest_collection_finish(self):
        self._charge("(collection)")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item, nextitem):
        try:
            return (yield)
        finally:
            if nextitem is None or nextitem.path != item.path:
                self._charge(item.nodeid.partition("::")[0])
                item.user_properties.append(("cpu_seconds", self._unreported))
                self._unreported = {}

    def pytest_runtest_logreport(self, report):
        self._files.update(dict(report.user_properties).get("cpu_seconds", {}))

    def pytest_terminal_summary(self, terminalreporter):
        directories = Counter()
        for file, seconds in self._files.items():
            directories["/".join(PurePosixPath(file).parent.parts[:3]) or file] += seconds
        tables = {
            "CPU seconds by directory": [
                *directories.most_common(),
                ("total", directories.total()),
            ],
            "CPU seconds of the most expensive files": self._files.most_common(_FILES_SHOWN),
        }
        for title, rows in tables.items():
            terminalreporter.section(title)
            for name, seconds in rows:
                terminalreporter.line(f"{seconds:7.1f}  {name}")
