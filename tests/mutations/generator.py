"""Generates random one-line changes of the product's source."""

import ast
from copy import copy
from dataclasses import dataclass
from pathlib import Path

_OPERATORS = {
    **{ast.Eq: ast.NotEq, ast.Lt: ast.LtE, ast.Gt: ast.GtE, ast.Is: ast.IsNot, ast.In: ast.NotIn},
    **{ast.And: ast.Or, ast.Add: ast.Sub, ast.Mult: ast.FloorDiv},
}
_OPERATORS |= {new: old for old, new in _OPERATORS.items()}


@dataclass(frozen=True)
class Mutation:
    path: Path
    line_number: int
    old: str
    new: str

    def apply(self, source):
        lines = source.split("\n")
        lines[self.line_number - 1] = self.new
        return "\n".join(lines)

    def __str__(self):
        return f"{self.path}:{self.line_number}\n    - {self.old.strip()}\n    + {self.new.strip()}"


def _with(node, **fields):
    changed = copy(node)
    vars(changed).update(fields)
    return f"({ast.unparse(changed)})"


def _replacements(node):
    """Yield the nodes that can be replaced, each with its new source."""
    match node:
        case ast.Compare(ops=[operator, *others]):
            yield node, _with(node, ops=[_OPERATORS[type(operator)](), *others])
        case ast.BoolOp(op=operator) | ast.BinOp(op=operator) if type(operator) in _OPERATORS:
            yield node, _with(node, op=_OPERATORS[type(operator)]())
        case ast.If(test=test) | ast.IfExp(test=test):
            yield test, f"not ({ast.unparse(test)})"
        case ast.Constant(value=bool(value)):
            yield node, str(not value)
        case ast.Constant(value=int(value)):
            yield node, str(value + 1)
        case ast.Name(id="min" | "max" as name):
            yield node, "max" if name == "min" else "min"
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.AugAssign() | ast.Raise():
            yield node, "pass"
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]) | ast.Delete():
            yield node, "pass"


def _nodes_in_functions(node, is_inside=False):
    """Omit f-strings, in which the positions depend on the version of Python."""
    if is_inside:
        yield node
    if not isinstance(node, ast.JoinedStr):
        is_inside |= isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        for child in ast.iter_child_nodes(node):
            yield from _nodes_in_functions(child, is_inside)


def mutations_of(path):
    """Yield every mutation of the functions in a file."""
    source = path.read_bytes()
    lines = source.split(b"\n")
    for parent in _nodes_in_functions(ast.parse(source)):
        for node, text in _replacements(parent):
            if node.lineno == node.end_lineno:
                old = lines[node.lineno - 1]
                new = old[: node.col_offset] + text.encode() + old[node.end_col_offset :]
                yield Mutation(path, node.lineno, old.decode(), new.decode())
