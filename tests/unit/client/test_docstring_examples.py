"""The examples in the docstrings of `raftq.client` run on the in-memory broker."""

import asyncio
import doctest
import inspect
import pkgutil
from importlib import import_module

import pytest

import raftq.client
from raftq.client import AsyncClient, Client
from raftq.testing import MemoryBroker
from raftq.testing.memory import clients

MODULES = pkgutil.walk_packages(raftq.client.__path__, "raftq.client.")
EXAMPLES = [
    found
    for module in MODULES
    for found in doctest.DocTestFinder().find(import_module(module.name))
    if found.examples
]


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda each: each.name)
def test_docstring_example_produces_its_output(example):
    broker = MemoryBroker(start_at_ms=1_800_000_000_000)
    with clients.client(broker) as client:
        example.globs.update(
            asyncio=asyncio,
            client=client,
            Client=lambda *_, **__: clients.client(broker),
            AsyncClient=lambda *_, **__: clients.async_client(broker),
        )
        assert doctest.DocTestRunner().run(example).failed == 0


def test_main_entry_points_have_examples():
    names = {each.name.rpartition(".")[2] for each in EXAMPLES}
    assert names >= {"Client", "AsyncClient", "enqueue", "lease", "events", "publish"}


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_every_public_method_has_a_docstring(kind):
    methods = inspect.getmembers(kind, inspect.isroutine)
    assert not [name for name, each in methods if not name.startswith("_") and not each.__doc__]
