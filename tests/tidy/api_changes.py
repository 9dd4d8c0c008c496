"""Finds what a release offered and today's code no longer does.

Usage: python -m tests.tidy.api_changes COMMIT

This reads tests/fixtures/api/COMMIT.txt. Griffe decides whether changed parameters are compatible.
"""

import inspect
import sys
from pathlib import Path

import griffe
from tests.generators.public_api import FIXTURES, MISSING, lookup, members, signature


def breaking_changes(fixture):
    """Yield a message for everything in the text of a fixture that would fail today."""
    path, thing = "", MISSING
    for line in fixture.splitlines():
        names, parenthesis, parameters = line.partition("(")
        released = parenthesis + parameters
        if not line.startswith(" "):
            path, _, same = names.partition(" = ")
            if (thing := lookup(path)) is MISSING:
                yield f"{path}: cannot be imported"
            elif same and thing != lookup(same):
                yield f"{path}: is no longer {same}"
            elif released:
                yield from _incompatibilities(path, released, signature(thing))
        elif thing is not MISSING:
            current = members(thing) if inspect.isclass(thing) else {}
            for name in names.split():
                if name not in current:
                    yield f"{path}.{name}: was removed"
                elif released:
                    yield from _incompatibilities(f"{path}.{name}", released, current[name])


def _incompatibilities(path, released, current):
    if released == current:
        return
    if not current or released.endswith("async") != current.endswith("async"):
        yield f"{path}: is no longer the same kind of callable"
        return
    old, new = (
        griffe.visit("api", Path("api.py"), f"def function{text.removesuffix(' async')}: ...")
        for text in (released, current)
    )
    for change in griffe.find_breaking_changes(old, new):
        yield f"{path}({(change.old_value or change.new_value).name}): {change.kind.value}"


if __name__ == "__main__":
    for change in breaking_changes((FIXTURES / f"{sys.argv[1]}.txt").read_text()):
        print(change)
