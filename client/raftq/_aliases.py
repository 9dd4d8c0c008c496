"""Keeps the names of released versions working at run time, out of sight of type checkers.

Importing an old path returns the same module object as importing the new one. A package's entry
also covers its submodules. `released_names` does the same for the members of a class.
"""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import TypeVar

C = TypeVar("C", bound=type)

MOVED_MODULES = {
    "raftq.app.running": "raftq.app",
    "raftq.app.running.durable.step_threads": "raftq.app.durable.drivers.step_calls",
    "raftq.app.running.durable.transaction_rows": "raftq.app.durable.sql.rows",
    "raftq.app.running.durable.transactions": "raftq.app.durable.sql.transactions",
    "raftq.app.running.emitting": "raftq.app.durable.feeds.emitting",
    "raftq.app.serialization.step_values": "raftq.app.serialization.value_types",
    "raftq.app.tasks.batch_item": "raftq.app.tasks.task",
    "raftq.app.tasks.context": "raftq.app.context",
    "raftq.app.tasks.durable_waits": "raftq.app.durable.operations.signal_waits",
    "raftq.app.tasks.enqueue_hooks": "raftq.app.tasks.drafts",
    "raftq.cli.bench": "raftq.selftest.bench",
    "raftq.cli.config_place": "raftq.cli.inputs.config_location",
    "raftq.cli.control": "raftq.cli.commands",
    "raftq.cli.control.status": "raftq.cli.commands.task_show",
    "raftq.cli.local_cluster": "raftq.local_cluster",
    "raftq.consensus.members.data_folders": "raftq.consensus.members.data_directories",
    "raftq.consensus.raft.engine": "raftq.consensus.syncobj.engine",
    "raftq.consensus.raft.followers": "raftq.consensus.syncobj.engine",
    "raftq.consensus.raft.pysyncobj_adapter": "raftq.consensus.syncobj.adapter",
    "raftq.consensus.raft.pysyncobj_messages": "raftq.consensus.syncobj.messages",
    "raftq.consensus.replica_parts": "raftq.consensus.replica.config",
    "raftq.core.state.remembered_answers": "raftq.core.state.stored_responses",
    "raftq.node.data_folder": "raftq.node.data_directory",
    "raftq.protocol.addresses": "raftq.common.addresses",
    "raftq.protocol.codec": "raftq.protocol.wire.codec",
    "raftq.protocol.connecting": "raftq.common.connecting",
    "raftq.protocol.credentials": "raftq.protocol.auth.credentials",
    "raftq.protocol.entries": "raftq.protocol.wire.entries",
    "raftq.protocol.envelope": "raftq.protocol.wire.envelope",
    "raftq.protocol.feed_cursors": "raftq.protocol.feeds",
    "raftq.protocol.grants": "raftq.protocol.auth.grants",
    "raftq.protocol.json_form": "raftq.protocol.wire.json_form",
    "raftq.protocol.recall": "raftq.protocol.commands",
    "raftq.protocol.requests": "raftq.protocol.wire.requests",
    "raftq.protocol.roles": "raftq.protocol.auth.grants",
    "raftq.protocol.system_errors": "raftq.common.system_errors",
    "raftq.protocol.text_files": "raftq.common.text_files",
    "raftq.protocol.uuid7": "raftq.common.uuid7",
    "raftq.server.page": "raftq.server.dashboard",
    "raftq.server.page.curves": "raftq.server.dashboard.charts",
    "raftq.server.page.mending": "raftq.server.dashboard.bulk_actions",
    "raftq.testing.chaos": "raftq.selftest.chaos",
    "raftq.testing.checks": "raftq.selftest.checks",
    "raftq.testing.memory.following": "raftq.testing.memory.clients",
    "raftq.testing.sim": "raftq.selftest.simulation",
    "raftq.worker.apps": "raftq.app.application",
    "raftq.worker.errors": "raftq.app.errors",
    "raftq.worker.hooks": "raftq.app.hooks",
    "raftq.worker.jobs": "raftq.app.jobs",
    "raftq.worker.loop.standalone": "raftq.worker.loop.worker",
    "raftq.worker.runs": "raftq.app.execution",
    "raftq.worker.serialising": "raftq.app.serialization",
    "raftq.worker.tasks": "raftq.app.tasks",
    "raftq.worker.tasks.enqueueing": "raftq.app.tasks.task",
    "raftq.worker.testing": "raftq.app.testing",
    "raftq.worker.tracing": "raftq.app.tracing",
}


def _new_path(name: str) -> str | None:
    prefix = name
    while prefix and prefix not in MOVED_MODULES:
        prefix = prefix.rpartition(".")[0]
    return MOVED_MODULES[prefix] + name.removeprefix(prefix) if prefix else None


class _AliasImporter:
    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        new_path = _new_path(name) if name.startswith("raftq.") else None
        if new_path is None or find_spec(new_path) is None:
            return None
        return ModuleSpec(name, self, loader_state=new_path)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)


def install() -> None:
    """Register the aliases ahead of the path finder, which would load a submodule twice."""
    sys.meta_path.insert(0, _AliasImporter())


class _MemberAlias:
    """A released name of a member that is now internal or has another name."""

    def __init__(self, target: str) -> None:
        self.target = target

    def __get__(self, instance: object, owner: type) -> object:
        if instance is None:
            return getattr(owner, self.target, self)
        return getattr(instance, self.target)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self.target, value)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self.target)


def released_names(*internal: str, **renamed: str) -> Callable[[C], C]:
    """Return a class decorator that keeps the released names of its members working.

    A field that is also a released parameter of the constructor has to keep its name at run time.
    Declare it with the underscore for type checkers only; both names then access the same slot.

    Args:
        internal: Names, separated by spaces, that now start with an underscore.
        renamed: The current name for each of the other released names.
    """
    targets = {name: f"_{name}" for names in internal for name in names.split()} | renamed

    def add_aliases(cls: C) -> C:
        for name, target in targets.items():
            if name in vars(cls):  # A constructor's field: the underscored name becomes the alias.
                setattr(cls, target, vars(cls)[name])
            else:
                setattr(cls, name, _MemberAlias(target))
        return cls

    return add_aliases
