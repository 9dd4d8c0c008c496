"""Settings and fixtures for all tests."""

import gc
import signal
from functools import partialmethod

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from tests.support import ports, ram_disk
from tests.support.fork_server import Program
from tests.support.real_nodes import forked_nodes, node_logs

from raftq import local_cluster

pytest_plugins = ["tests.suites"]

# A normal run uses fixed seeds, so that a change fails only for its own faults. The thorough
# profile of `make test-properties` explores new examples. A failure prints how to reproduce it.
settings.register_profile(
    "default",
    max_examples=50,
    print_blob=True,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
)
# Hypothesis selects a profile of its own if CI is set, so CI would run other examples than you do.
settings.load_profile("default")
settings.register_profile("thorough", max_examples=2_000, derandomize=False)
settings.register_profile("quick", max_examples=20)


@pytest.fixture(scope="session", autouse=True)
def _release_files(request, tmp_path_factory):
    """Free the RAM disk, unless a test failed and its files may be needed."""
    yield
    if not request.session.testsfailed:
        ram_disk.release(tmp_path_factory.getbasetemp())


@pytest.fixture(scope="module", autouse=True)
def _clusters(request):
    """Set up every `LocalCluster` and `Program` of a module, according to the module's marks.

    By default, programs are forked, and nodes have a long election timeout.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("fresh_processes"):
            is_steady = not request.node.get_closest_marker("failover")
            start = partialmethod(forked_nodes.start, has_steady_leader=is_steady)
            patch.setattr(local_cluster.NodeProcess, "start", start)
            patch.setattr(Program, "is_forking", True)
            patch.setattr("raftq.cli.commands.restore.subprocess", Program.as_module())
        yield


@pytest.fixture(scope="module", autouse=True)
def _collect_once():
    """Collect each module's garbage once, and freeze the rest so that later collections skip it."""
    yield
    gc.collect()
    gc.freeze()


def pytest_configure():
    ram_disk.use_for_temporary_files()
    local_cluster.free_ports = local_cluster.cluster.free_ports = ports.free_ports
    # A shell script starts background commands with SIGINT ignored, and their children inherit
    # that. The programs that tests start must react to Ctrl-C.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # `nohup` does the same to SIGHUP. Unlike an ignored signal, a handler is not inherited.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_sessionstart():
    """Make a fixed seed generate the same examples in every run.

    Hypothesis also draws constants from the source of the modules that are imported so far, which
    depend on the test files that this process happened to run before. It has no setting for that.
    This must precede the collection, during which Hypothesis would parse all those modules.
    """
    if settings().derandomize:
        pytest.MonkeyPatch().setattr(providers, "_get_local_constants", providers.Constants)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Disable the garbage collector while the test modules are imported."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Add the end of the nodes' logs to the report of a failure."""
    report = yield
    if report.failed:
        for log, lines in node_logs.last_lines(getattr(item, "funcargs", None) or {}):
            report.sections.append((str(log), lines))
    return report
