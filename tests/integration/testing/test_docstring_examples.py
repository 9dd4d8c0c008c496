"""The examples in the docstrings of `raftq.testing` and `LocalCluster` run as shown."""

import doctest
from importlib import import_module

import pytest


@pytest.mark.parametrize(
    "module", ["raftq.local_cluster", "raftq.testing", "raftq.testing.memory.broker"]
)
def test_docstring_examples_run(module: str) -> None:
    results = doctest.testmod(import_module(module))
    assert results.attempted and not results.failed
