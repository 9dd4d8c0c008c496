"""Keeps the import paths of released versions working after their modules have moved.

Importing an old path returns the same module object as importing the new one. A package's entry
also covers its submodules.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

MOVED_MODULES = {
    "raftq.app.tasks.context": "raftq.app.running.context",
    "raftq.app.tasks.durable_waits": "raftq.app.tasks.durable.waits",
    "raftq.cli.bench": "raftq.selftest.bench",
    "raftq.cli.config_place": "raftq.cli.config_location",
    "raftq.cli.local_cluster": "raftq.local_cluster",
    "raftq.consensus.members.data_folders": "raftq.consensus.members.data_directories",
    "raftq.consensus.raft.engine": "raftq.consensus.syncobj.engine",
    "raftq.consensus.raft.followers": "raftq.consensus.syncobj.followers",
    "raftq.consensus.raft.pysyncobj_adapter": "raftq.consensus.syncobj.adapter",
    "raftq.consensus.raft.pysyncobj_messages": "raftq.consensus.syncobj.messages",
    "raftq.consensus.replica_parts": "raftq.consensus.replica_config",
    "raftq.core.state.remembered_answers": "raftq.core.state.stored_responses",
    "raftq.node.data_folder": "raftq.node.data_directory",
    "raftq.protocol.addresses": "raftq.common.addresses",
    "raftq.protocol.codec": "raftq.protocol.wire.codec",
    "raftq.protocol.connecting": "raftq.common.connecting",
    "raftq.protocol.credentials": "raftq.protocol.auth.credentials",
    "raftq.protocol.entries": "raftq.protocol.wire.entries",
    "raftq.protocol.envelope": "raftq.protocol.wire.envelope",
    "raftq.protocol.grants": "raftq.protocol.auth.grants",
    "raftq.protocol.json_form": "raftq.protocol.wire.json_form",
    "raftq.protocol.requests": "raftq.protocol.wire.requests",
    "raftq.protocol.roles": "raftq.protocol.auth.roles",
    "raftq.protocol.system_errors": "raftq.common.system_errors",
    "raftq.protocol.text_files": "raftq.common.text_files",
    "raftq.protocol.uuid7": "raftq.common.uuid7",
    "raftq.server.page.curves": "raftq.server.page.charts",
    "raftq.server.page.mending": "raftq.server.page.bulk_actions",
    "raftq.testing.memory.following": "raftq.testing.memory.subscriptions",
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
