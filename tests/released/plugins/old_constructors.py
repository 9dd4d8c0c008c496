"""Lets the release's tests pass callbacks by position to internal classes that now take keywords.

This imports nothing from raftq in advance, since some tests check what a program imports.
"""

import sys
from importlib.machinery import PathFinder, SourceFileLoader

PARAMETERS = {
    "raftq.client.consuming.group_leases": {"GroupLeases": "client terms wanted_sources tiers"},
    "raftq.client.consuming.leases": {
        "HeldLeases": "client lease_seconds clock on_lost",
        "Settlements": "client on_settled",
    },
    "raftq.client.groups.directory": {"Directory": "home connect random clock"},
    "raftq.worker.supervision.worker_process": {"WorkerProcess": "number settings on_loaded"},
}
"""By module and class, today's names of the positional parameters, in the release's order."""

_FORKED_NODES = "tests.support.real_nodes.forked_nodes"


def install():
    sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name, path=None, target=None):
        if name not in PARAMETERS and name != _FORKED_NODES:
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = _AdaptingLoader(name, spec.origin)
        return spec


class _AdaptingLoader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        if self.name == _FORKED_NODES:
            _forward_keywords_to_elector(module)
        for name, parameters in PARAMETERS.get(self.name, {}).items():
            _accept_old_order(getattr(module, name), parameters.split())


def _accept_old_order(cls, old_order):
    initialize = cls.__init__
    positional_count = initialize.__code__.co_argcount - 1

    def initialize_from_either_order(self, *arguments, **keywords):
        if len(arguments) <= positional_count:
            return initialize(self, *arguments, **keywords)
        by_name = dict(zip(old_order[: len(arguments)], arguments, strict=True))
        return initialize(self, **by_name, **keywords)

    cls.__init__ = initialize_from_either_order


def _forward_keywords_to_elector(forked_nodes):
    """The release's nodes wrap `Elector.__init__` in a function that accepts no keywords.

    They are forked from a server that starts without `PYTHONPATH`, so they never import this file.
    The wrapper is therefore adapted in the source that the tests send to that server.
    """
    forked_nodes.STEADY_LEADER = forked_nodes.STEADY_LEADER.replace(
        "(elector, *arguments)", "(elector, *arguments, **callbacks)"
    )
