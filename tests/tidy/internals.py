"""A linter that confines patches and private parts of Python and of libraries to adapter modules.

Usage: python -m tests.tidy.internals

The adapters are those in the table of the architecture page. Ruff cannot apply this rule, because
raftq's modules also use each other's members that an underscore hides from users. The linter reads
names, not types, so it misses a foreign private member if a class of raftq has one of that name.
"""

import ast
import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TABLE = "docs/development/architecture.md"
_ROW = re.compile(r"^\| `(\S+\.py)` \|.*\| `(\S+\.py)` \|$", re.MULTILINE)
_NAMED_TUPLE_MEMBERS = {"_asdict", "_field_defaults", "_fields", "_make", "_replace"}
_DOCUMENTED = {*_NAMED_TUPLE_MEMBERS, "_exit", "_meta", "_thread"}
"""Public names of Python and Django that start with an underscore."""
_INTROSPECTION = re.compile(
    "ctypes|dis|currentframe|get_referents|get_referrers|CodeType|meta_path|__pydantic_.*|"
    "f_(locals|back|lasti)|co_(code|consts|names)|(cr|gi|ag)_frame|__closure__|__bases__|__flags__"
)
_SETTINGS = {
    "sys.argv",
    "sys.breakpointhook",
    "sys.excepthook",
    "sys.stderr",
    "sys.stdin",
    "sys.stdout",
}
"""Attributes of modules that Python documents as assignable."""


def adapters():
    """Return the test file of each adapter, both as the table writes them."""
    return dict(_ROW.findall((ROOT / TABLE).read_text()))


def sources():
    """Return the syntax tree of each module of the product by its path below `raftq`."""
    directories = [ROOT / part / "raftq" for part in ("client", "cluster", "storage")]
    return {
        path.relative_to(directory).as_posix(): ast.parse(path.read_text())
        for directory in (*directories, ROOT / "client/startup")
        for path in sorted(directory.rglob("*.py"))
    }


def defined_names(tree):
    """Yield the names that a module gives to its own functions, variables and members."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name
            case ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                yield name


def _is_private(name):
    return name.startswith("_") and not name.endswith("__") and name not in _DOCUMENTED


def _foreign_imports(tree):
    """Yield the line, the full name and the local name of each import from outside raftq."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                if not (prefix + alias.name).startswith("raftq"):
                    yield node.lineno, prefix + alias.name, alias.asname or alias.name.split(".")[0]


def _accesses(tree):
    """Yield the line, the owner, the name and whether it is written, for each use of a member."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(owner, name, context):
                yield node.lineno, owner, name, not isinstance(context, ast.Load)
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr" as call), [owner, key, *_]):
                name = key.value if isinstance(key, ast.Constant) else "*"
                yield node.lineno, owner, name, call == "setattr"


def _root_name(node):
    while isinstance(node, ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else None


def findings(tree, own_names):
    """Yield the line and the description of each access that belongs in an adapter."""
    imported = set()
    for line, full_name, local_name in _foreign_imports(tree):
        imported.add(local_name)
        parts = full_name.split(".")
        if any(_is_private(part) or _INTROSPECTION.fullmatch(part) for part in parts):
            yield line, f"imports {full_name}"
    for line, owner, name, is_written in _accesses(tree):
        is_foreign = _root_name(owner) in imported
        if is_written and (is_foreign or name == "__class__"):
            if (target := f"{ast.unparse(owner)}.{name}") not in _SETTINGS:
                yield line, f"patches {target}"
        elif _INTROSPECTION.fullmatch(name):
            yield line, f"uses the interpreter's {name}"
        elif _is_private(name) and (is_foreign or name not in own_names):
            yield line, f"uses the private member {ast.unparse(owner)}.{name}"
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef("mro"):
                yield node.lineno, "changes a method resolution order"
            case ast.Call(ast.Name("MethodType") | ast.Attribute(attr="MethodType")):
                yield node.lineno, "binds a method by hand"


def main():
    allowed = adapters()
    trees = sources()
    own_names = {name for tree in trees.values() for name in defined_names(tree)}
    problems = [
        f"{path}:{line}: {description}"
        for path, tree in trees.items()
        if path not in allowed
        for line, description in sorted(set(findings(tree, own_names)))
    ]
    if problems:
        advice = f"Use a public interface, or move the access into an adapter of {TABLE}."
        sys.exit("\n".join([*problems, advice]))


if __name__ == "__main__":
    main()
