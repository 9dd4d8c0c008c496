"""The linter sees every module, there are no import cycles, and no two classes share a name."""

import ast
import tomllib
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[2]
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGES: list[str] = SETTINGS["tool"]["importlinter"]["root_packages"]
SOURCE_ROOTS = ("client", "cluster", "storage")


@pytest.fixture(scope="module")
def imports() -> dict[str, set[str]]:
    """The direct imports of every module, including those under `TYPE_CHECKING`."""
    graph = grimp.build_graph(*PACKAGES, exclude_type_checking_imports=False, cache_dir=None)
    graph.remove_module("raftq.cli.main")  # The entry point imports its own subpackages.
    return {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}


def find_cycle(imports: dict[str, set[str]]) -> str:
    """Return a cycle as "a -> b -> a", or an empty string if there is none."""
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return " -> ".join(reversed(error.args[1]))
    return ""


def test_import_linter_sees_every_module() -> None:
    """If one is missing, add an `__init__.py` or list its package in `root_packages`."""
    modules = {
        ".".join(path.relative_to(ROOT / root).with_suffix("").parts).removesuffix(".__init__")
        for root in SOURCE_ROOTS
        for path in (ROOT / root / "raftq").rglob("*.py")
    }
    assert modules == grimp.build_graph(*PACKAGES, cache_dir=None).modules


def test_modules_have_no_import_cycle(imports: dict[str, set[str]]) -> None:
    assert not find_cycle(imports)


def test_directories_have_no_import_cycle(imports: dict[str, set[str]]) -> None:
    packages = {module.rpartition(".")[0] for module in imports} | set(PACKAGES)

    def directory(module: str) -> str:
        parent = module.rpartition(".")[0]
        # The top-level modules are unrelated: `_aliases` is below the App, and `codecs` above it.
        return module if module in packages or parent == "raftq" else parent

    directories: defaultdict[str, set[str]] = defaultdict(set)
    for module, imported in imports.items():
        directories[directory(module)] |= set(map(directory, imported)) - {directory(module)}
    assert not find_cycle(directories)


def test_cycle_is_found() -> None:
    cycle = find_cycle({"b": {"c"}, "c": {"d"}, "d": {"b"}, "a": {"b"}})
    assert cycle in ("b -> c -> d -> b", "c -> d -> b -> c", "d -> b -> c -> d")
    assert not find_cycle({"a": {"b", "c"}, "b": {"c"}})


def test_public_classes_have_distinct_names() -> None:
    """Names that are private to a module may repeat. `raftq.selftest` is not the product."""
    files: defaultdict[str, list[str]] = defaultdict(list)
    for root in SOURCE_ROOTS:
        for path in sorted((ROOT / root / "raftq").rglob("*.py")):
            if path.is_relative_to(ROOT / root / "raftq" / "selftest"):
                continue
            for node in ast.parse(path.read_text()).body:
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    files[node.name].append(str(path.relative_to(ROOT)))
    del files["Migration"]  # Django requires this name in every migration.
    assert len(files) > 100
    del files["Command"]  # Django requires this name for every management command.
    assert {name: paths for name, paths in files.items() if len(paths) > 1} == {}
