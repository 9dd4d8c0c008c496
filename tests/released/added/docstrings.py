"""The examples of the release's API reference print what they showed.

The runner copies this file into the release, whose own tests would read today's docstrings.
"""

import ast
import asyncio
import doctest
from importlib import import_module
from pathlib import Path

import pytest

import raftq
from raftq.testing import MemoryBroker
from raftq.testing.memory import clients

RELEASE = Path(__file__).parents[2]
SOURCE = RELEASE / "build" / "releases" / RELEASE.name / "client"


def examples_of(package):
    examples = []
    for path in sorted((SOURCE / "raftq" / package).rglob("*.py")):
        module = ".".join(path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__")
        examples += [
            pytest.param(module, docstring, id=f"{module}.{node.name}")
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
            and ">>>" in (docstring := ast.get_docstring(node) or "")
        ]
    return pytest.mark.parametrize(("module", "docstring"), examples)


def run(module, docstring, **given):
    public = {name: getattr(raftq, name) for name in raftq.__all__}
    names = vars(import_module(module)) | public | given | {"__name__": "example"}
    example = doctest.DocTestParser().get_doctest(docstring, names, module, None, 0)
    report = []
    assert not doctest.DocTestRunner(verbose=False).run(example, out=report.append).failed, report


@examples_of("app")
def test_app(module, docstring):
    app = raftq.App()

    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    with app.testing() as testing:
        run(module, docstring, app=app, add=add, testing=testing)


@examples_of("client")
def test_client(module, docstring):
    broker = MemoryBroker(start_at_ms=1_800_000_000_000)
    classes = {
        "Client": lambda *_, **__: clients.client(broker),
        "AsyncClient": lambda *_, **__: clients.async_client(broker),
    }
    with clients.client(broker) as client:
        run(module, docstring, asyncio=asyncio, client=client, **classes)
