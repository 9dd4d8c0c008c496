"""The examples in the docstrings of `raftq.app` run, with the setup that the package describes."""

import ast
import doctest
from importlib import import_module
from pathlib import Path

import pytest

import raftq.app

PACKAGE = Path(raftq.app.__file__).parent
EXAMPLES = {
    f"{path.parent.name if path.stem == '__init__' else path.stem}.{node.name}": (path, docstring)
    for path in sorted(PACKAGE.rglob("*.py"))
    for node in ast.walk(ast.parse(path.read_text()))
    if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
    and ">>>" in (docstring := ast.get_docstring(node) or "")
}


def test_the_entry_points_have_examples() -> None:
    assert {"app.App", "declarations.task", "job.Job", "context.current"} <= EXAMPLES.keys()


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_prints_what_it_shows(name: str) -> None:
    path, docstring = EXAMPLES[name]
    parts = path.relative_to(PACKAGE).with_suffix("").parts
    module = import_module(".".join(("raftq.app", *parts)).removesuffix(".__init__"))
    app = raftq.App()

    @app.task
    def add(x: int, y: int) -> int:
        return x + y

    report: list[str] = []
    with app.testing() as testing:
        names = vars(module) | {each: getattr(raftq, each) for each in raftq.__all__}
        names |= {"__name__": "example", "app": app, "add": add, "testing": testing}
        example = doctest.DocTestParser().get_doctest(docstring, names, name, None, 0)
        results = doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert not results.failed, "".join(report)
