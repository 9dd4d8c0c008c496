import pytest
from tests.support.fakes.recorded_history import OpenStore, Recording


@pytest.fixture
def recording():
    return Recording()


@pytest.fixture
def open_store(tmp_path):
    """Return a function that opens a store by name. All are closed after the test."""
    opened = []

    def open_store(name="history", **limits):
        opened.append(OpenStore(tmp_path / name, **limits))
        return opened[-1]

    yield open_store
    for each in opened:
        each.db.close()
