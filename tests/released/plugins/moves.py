"""Lets the release's tests import internal code that has moved since.

Public paths do not belong here, because `raftq/_aliases.py` keeps them working for users.
This imports nothing from raftq in advance, since some tests check what a program imports.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader

MODULES = {}
"""Maps an old module to its new path. A package's entry also covers its submodules."""

NAMES = {
    "raftq.cli.backup_download": {"OutOfSpace": None},
}
"""For a module of today, maps each name that has left it to "module:name".

None stands for a deleted name. It can be imported, so only the tests that use it fail.
"""


def install(modules, names):
    sys.meta_path.insert(0, _Finder(modules, names))


class _Finder:
    def __init__(self, modules, names):
        self._modules, self._names = modules, names

    def find_spec(self, name, path=None, target=None):
        if name in self._names:
            spec = PathFinder.find_spec(name, path)
            spec.loader, spec.loader_state = _WithOldNames(name, spec.origin), self._names[name]
            return spec
        if moved := [old for old in self._modules if f"{name}.".startswith(f"{old}.")]:
            old = max(moved, key=len)
            return ModuleSpec(name, _Alias(self._modules[old] + name.removeprefix(old)))
        return None


class _Alias:
    def __init__(self, new_path):
        self._new_path = new_path

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        sys.modules[module.__name__] = import_module(self._new_path)


class _WithOldNames(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        names = module.__spec__.loader_state
        find_other = vars(module).get("__getattr__", lambda x: object.__getattribute__(module, x))

        def find(name):
            if name not in names:
                return find_other(name)
            if names[name] is None:
                return type(name, (Deleted,), {})
            path, _, new_name = names[name].partition(":")
            return getattr(import_module(path), new_name)

        module.__getattr__ = find


class Deleted(Exception):
    """Stands in for a deleted name. A test's parameters may call it."""
