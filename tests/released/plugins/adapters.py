"""Adapts the release's tests to internal classes whose constructors or members have changed.

This imports nothing from raftq in advance, since some tests check what a program imports.
"""

import os
import subprocess
import sys
from importlib.machinery import PathFinder, SourceFileLoader
from types import SimpleNamespace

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


def install():
    sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name, path=None, target=None):
        if name not in PARAMETERS and name not in _ADAPTERS:
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = _AdaptingLoader(name, spec.origin)
        return spec


class _AdaptingLoader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        if self.name in _ADAPTERS:
            _ADAPTERS[self.name](module)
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
    """The release's nodes wrap `Elector.__init__` in a function that accepts no keywords."""
    forked_nodes.STEADY_LEADER = forked_nodes.STEADY_LEADER.replace(
        "(elector, *arguments)", "(elector, *arguments, **callbacks)"
    )


def _load_plugins_in_server(fork_server):
    """The release starts its fork server without `PYTHONPATH`, so its programs would lack moves."""

    def start_server(command, *, env, **options):
        environment = {"PYTHONPATH": os.path.dirname(__file__)} | env
        return subprocess.Popen(command, env=environment, **options)

    fork_server.subprocess = SimpleNamespace(**vars(subprocess) | {"Popen": start_server})


def _add_journal_to_transaction(transactions):
    """One test reads the fencing token as `transaction._journal.attempt.token`."""
    transactions._Transaction = transactions.Transaction
    transactions.Transaction._journal = property(
        lambda self: SimpleNamespace(attempt=self._attempt)
    )


def _add_abandon(state):
    state.RunState.abandon = state.RunState.abandon_and_raise


def _add_old_names_of_digests(notes):
    notes.Note.arguments = property(lambda note: note.arguments_digest)
    notes.Note.function = property(lambda note: note.function_digest)


def _add_position_to_buffer(feed_buffer):
    feed_buffer.FeedBuffer.position = property(lambda buffer: buffer.last_offset)


_ADAPTERS = {
    "raftq.app.jobs.feed_buffer": _add_position_to_buffer,
    "raftq.app.durable.records.notes": _add_old_names_of_digests,
    "raftq.app.durable.run.state": _add_abandon,
    "raftq.app.durable.sql.transactions": _add_journal_to_transaction,
    "tests.support.fork_server": _load_plugins_in_server,
    "tests.support.real_nodes.forked_nodes": _forward_keywords_to_elector,
}
