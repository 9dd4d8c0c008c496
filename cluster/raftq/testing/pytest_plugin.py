"""Pytest fixtures, which pytest discovers automatically when raftq is installed.

Pytest loads this module in every run, so each fixture imports what it needs lazily.
"""

from collections.abc import Generator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from datetime import datetime

    from raftq.app.testing.session import Testing
    from raftq.local_cluster import LocalCluster
    from raftq.worker import App

_OPTION = "raftq_app"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(_OPTION, "The App of the fixture raftq_app, as MODULE:NAME.", default="")


@pytest.fixture
def raftq_app_path(request: pytest.FixtureRequest) -> "str | App":
    """Return the App for `raftq_app`, or its location as "module:name".

    Defaults to the ini option `raftq_app`. Override this fixture to choose the App in code.
    """
    return str(request.config.getini(_OPTION))


@pytest.fixture
def raftq_start() -> "datetime | None":
    """Return the virtual clock's initial time. Defaults to None, which means the real time.

    Override this fixture to return a timezone-aware datetime.
    """
    return None


@pytest.fixture
def raftq_app(raftq_app_path: "str | App", raftq_start: "datetime | None") -> Generator["Testing"]:
    """Connect the App to a new in-memory cluster, and yield the `Testing` session.

    Example::

        def test_welcome_mail(raftq_app):
            job = send.enqueue("a@example.org")
            raftq_app.run_pending()
            assert job.result() == "sent"
    """
    from raftq.app.application.loading import load_app

    if raftq_app_path == "":
        raise pytest.UsageError(
            f"the fixture raftq_app does not know your App: set `{_OPTION} = MODULE:NAME` in the "
            "pytest settings, or override the fixture raftq_app_path"
        )
    app = load_app(raftq_app_path) if isinstance(raftq_app_path, str) else raftq_app_path
    with app.testing(raftq_start) as testing:
        yield testing


@pytest.fixture(scope="session")
def raftq_cluster() -> Generator["LocalCluster"]:
    """Yield a `LocalCluster` of three real nodes, shared by the whole test session.

    Pass `raftq_cluster.addresses` to a client or an App. The nodes and their data are removed when
    the session ends, even if it is killed.
    """
    from raftq.testing.real_cluster import real_cluster

    with real_cluster() as cluster:
        yield cluster
