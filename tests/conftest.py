"""What holds for all tests."""

import gc

import pytest
from hypothesis import settings
from tests.support import forked_nodes

# Half of the usual examples fit into the time of an ordinary run. A failure says how to repeat it.
settings.register_profile("default", max_examples=50, print_blob=True, deadline=None)
settings.register_profile("thorough", max_examples=2_000)
settings.register_profile("quick", max_examples=20)

STARTED_AS_INSTALLED = {"test_starting", "test_stopping", "test_upgrade", "test_rolling_restart"}


@pytest.fixture(scope="module", autouse=True)
def _fork_nodes(request):
    """Save the imports of each node, but for the tests of how a node starts and ends."""
    with pytest.MonkeyPatch.context() as patch:
        if request.path.stem not in STARTED_AS_INSTALLED:
            patch.setattr(forked_nodes.NodeProcess, "start", forked_nodes.start)
        yield


@pytest.fixture(scope="module", autouse=True)
def _collect_once():
    """Look at what a file leaves behind once, and not in each collection of those that follow."""
    yield
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Look for no garbage among what is only being imported."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items):
    """Begin with the longest files; they use the cores while other tests wait."""
    items.sort(key=lambda item: not item.nodeid.startswith("tests/simulation/"))
