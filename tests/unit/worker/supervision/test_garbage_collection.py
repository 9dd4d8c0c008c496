"""A worker process collects garbage less often, unless the App has configured the collector."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest
from tests.support.asyncs import asynchronous, until

from raftq.worker.supervision import garbage_collection
from raftq.worker.supervision.garbage_collection import release_memory, tune_garbage_collector


class Thing:
    """An object that the collector tracks and that supports weak references."""

    other: "Thing | None" = None


@pytest.fixture(autouse=True)
def pristine(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Hide the objects of other tests, which are slow to scan, and restore the settings."""
    before, freeze, freezes = gc.get_threshold(), gc.freeze, []
    freeze()
    monkeypatch.setattr(gc, "freeze", lambda: freezes.append(freeze()))
    monkeypatch.setattr(gc, "get_freeze_count", lambda: len(freezes))
    yield
    gc.enable()
    gc.set_threshold(*before)


def test_thousands_of_live_objects_trigger_no_collection() -> None:
    tune_garbage_collector()
    before = gc.get_stats()[0]["collections"]
    kept = [[number] for number in range(5_000)]
    assert gc.get_stats()[0]["collections"] == before
    assert len(kept) == 5_000


def test_loaded_objects_are_frozen() -> None:
    loaded = Thing()
    tune_garbage_collector()
    assert not any(each is loaded for each in gc.get_objects())


def test_new_cyclic_garbage_is_still_collected() -> None:
    tune_garbage_collector()
    thing = Thing()
    thing.other = thing
    watched = weakref.ref(thing)
    del thing
    kept = [[number] for number in range(200_000)]
    assert watched() is None
    assert len(kept) == 200_000


def test_thresholds_of_the_app_are_kept() -> None:
    gc.set_threshold(50, 3, 3)
    tune_garbage_collector()
    assert gc.get_threshold() == (50, 3, 3)
    assert gc.get_freeze_count() == 0


def test_disabled_collector_stays_disabled() -> None:
    before = gc.get_threshold()
    gc.disable()
    tune_garbage_collector()
    assert not gc.isenabled()
    assert gc.get_threshold() == before


@pytest.mark.parametrize("is_tuned", [True, False])
@asynchronous
async def test_old_garbage_is_released_unless_the_app_has_set_thresholds(is_tuned, monkeypatch):
    trims = []
    monkeypatch.setattr(garbage_collection, "_RELEASE_SECONDS", 0.001)
    monkeypatch.setattr(garbage_collection, "find_trim", lambda: trims.append)
    if not is_tuned:
        gc.set_threshold(1_000_000)
    tune_garbage_collector()
    thing = Thing()
    thing.other = thing
    watched = weakref.ref(thing)
    gc.collect()
    del thing
    releasing = asyncio.create_task(release_memory())
    await until(lambda: trims)
    releasing.cancel()
    assert (watched() is None) == is_tuned
