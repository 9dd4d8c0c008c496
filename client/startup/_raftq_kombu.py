"""Registers `raftq://` when kombu or Celery loads. kombu has no entry points for transports.

Every Python startup calls `install` through `raftq-kombu.start` (PEP 829); `raftq-kombu.pth` is for
tools that read only that kind of file. This module therefore imports nothing, and uninstalls itself
when done. PYTEST_DONT_REWRITE prevents pytest's warning about an already imported plugin file.
"""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_unregistered = {
    "kombu.transport": ("TRANSPORT_ALIASES", "raftq.celery.transport:Transport"),
    "celery.app.backends": ("BACKEND_ALIASES", "raftq.celery.backend:Backend"),
}
"""By module: the name of its table of URL schemes, and our entry."""


def install() -> None:
    """Register the scheme in the modules that are loaded, and wait for the others. Idempotent."""
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
    for name in list(_unregistered):
        if name in sys.modules:
            _register(name, sys.modules[name])


def _register(name: str, module: object) -> None:
    if entry := _unregistered.pop(name, None):
        getattr(module, entry[0], {}).setdefault("raftq", entry[1])
    if not _unregistered:  # This makes a new list, because an import may be iterating over it.
        sys.meta_path = [each for each in sys.meta_path if each is not _finder]


class _Finder:
    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        """Wrap the module's loader. The finder stays, because the caller may not load it."""
        if name not in _unregistered or self not in sys.meta_path:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec: Any = hasattr(finder, "find_spec") and finder.find_spec(name, path, target)
            if spec:
                spec.loader = spec.loader and _Loader(spec.loader, name)
                return spec
        return None


class _Loader:
    """Wraps a loader instead of patching it, because one loader can serve a whole archive."""

    def __init__(self, loader: "Any", name: str) -> None:
        self._loader = loader
        self._name = name

    def __getattr__(self, name: str) -> "Any":
        return getattr(self._loader, name)

    def exec_module(self, module: "Any") -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        _register(self._name, module)


_finder = _Finder()
