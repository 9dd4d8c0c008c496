"""Finds the strings of the product that may recommend repeating or deleting work.

It looks for such a command, and for such a verb at the start of a clause. It cannot recognize
advice in other words, so add a new verb here.
"""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
_VERBS = (
    "release|restart|retry|repair|resubmit|discard|purge|cancel|erase|delete|restore|recover|"
    "rebuild|retire|repeat|requeue|wipe"
)
ADVICE = re.compile(
    rf"raftq (\w+ )?({_VERBS}|remove|resolve-dispute)|raftq task \{{"
    rf"|(^|[.:;,] |\b(or|and|then|you|select) )({_VERBS})([ :,]|$)"
    r"|--(from-step|force|overwrite|on-conflict)|\b(mv|delete configmap) |this retry"
    r"|\b(enqueue|send|submit|publish|lease) (it|them) again|enqueue a new call"
    r"|start empty|with no data|\b(an|needs) empty (data )?(director|one)|move (it|this one) away",
    re.IGNORECASE,
)
_WITHOUT_ADVICE = (
    "selftest/",
    "core/tasks/task.py",
    "cli/dispatch.py",
    "protocol/error_texts.py",
)
"""These have test tools, the labels of a diagram, summaries for --help, and patterns."""
_HELP_CALLS = {"option", "Option", "Argument", "Commands", "Operation"}
_SQL_OR_ROUTE = re.compile(r"\b(DELETE|RELEASE) ")


def python_strings(node):
    """Yield the strings except docstrings and help, with `{}` for the fields of f-strings."""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.keyword(arg="help"):
            pass
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in _HELP_CALLS:
            pass
        case ast.Constant(value=str()):
            yield node.value
        case ast.JoinedStr():
            yield "".join(x.value if isinstance(x, ast.Constant) else "{}" for x in node.values)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from python_strings(child)


def javascript_strings(source):
    """Return the prose between quotes and tags."""
    pieces = re.split('["`<>]', re.sub(r"(?m)(^|\s)// .*", "", source))
    return [" ".join(x.split()) for x in pieces if re.search(r"[a-z]+ [a-z]+\.(\s|$)", x, re.I)]


def all_strings():
    """Yield (file, string). A file's name is relative to `raftq`, or starts with `dashboard/`."""
    for package in (ROOT / name / "raftq" for name in ("client", "cluster", "storage")):
        for path in sorted(package.rglob("*.py")):
            if not (file := path.relative_to(package).as_posix()).startswith(_WITHOUT_ADVICE):
                yield from ((file, text) for text in python_strings(ast.parse(path.read_text())))
    for path in sorted((ROOT / "cluster/dashboard/src").glob("*.js")):
        yield from ((f"dashboard/{path.name}", x) for x in javascript_strings(path.read_text()))


def may_be_advice(text):
    return " " in text and bool(ADVICE.search(text)) and not _SQL_OR_ROUTE.search(text)
