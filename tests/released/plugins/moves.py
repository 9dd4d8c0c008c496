"""Lets the release's tests import internal code that has moved since.

Public paths do not belong here, because `raftq/_aliases.py` keeps them working for users.
This imports nothing from raftq in advance, since some tests check what a program imports.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

MODULES = {
    "raftq.app.context.emitting": "raftq.app.durable.feeds.emitting",
    "raftq.app.durable.asyncio_internals": "raftq.app.durable.run.asyncio_internals",
    "raftq.app.durable.digests": "raftq.app.durable.records.step_digests",
    "raftq.app.durable.exception_records": "raftq.app.durable.failures.exception_records",
    "raftq.app.durable.exceptions": "raftq.app.durable.failures.exceptions",
    "raftq.app.durable.function_internals": "raftq.app.durable.records.function_internals",
    "raftq.app.durable.notes": "raftq.app.durable.records.notes",
    "raftq.app.durable.recorder": "raftq.app.durable.recording.recorder",
    "raftq.app.durable.stalls": "raftq.app.durable.ordering.stalls",
    "raftq.app.durable.step_calls": "raftq.app.durable.drivers.step_calls",
    "raftq.app.durable.transaction_guard": "raftq.app.durable.sql.guard",
    "raftq.app.durable.transactions": "raftq.app.durable.sql.transactions",
    "raftq.app.replaying": "raftq.app.deployment_check",
    "raftq.app.serialization.stored_results": "raftq.app.serialization.value_channels",
    "raftq.cli.backup_directory": "raftq.cli.backups.directory",
    "raftq.cli.backup_download": "raftq.cli.backups.download",
    "raftq.cli.bulk_enqueue": "raftq.cli.bulk.enqueue",
    "raftq.cli.call_arguments": "raftq.cli.inputs.call_arguments",
    "raftq.cli.certificates": "raftq.cli.hosts.certificates",
    "raftq.cli.config_file": "raftq.cli.inputs.config_file",
    "raftq.cli.confirm_bulk": "raftq.cli.bulk.actions",
    "raftq.cli.filters": "raftq.cli.inputs.filters",
    "raftq.cli.host_directory": "raftq.cli.hosts.directory",
    "raftq.cli.json_lines": "raftq.cli.inputs.json_lines",
    "raftq.cli.options": "raftq.cli.inputs.options",
    "raftq.cli.settings_text": "raftq.cli.output.settings_text",
    "raftq.cli.suggestions": "raftq.cli.inputs.suggestions",
    "raftq.cli.survey": "raftq.cli.checks.survey",
    "raftq.cli.task_text": "raftq.cli.output.task_text",
    "raftq.cli.terminal": "raftq.cli.output.terminal",
    "raftq.cli.timeline_text": "raftq.cli.output.timeline_text",
    "raftq.cli.times": "raftq.cli.output.times",
    "raftq.cli.typer_internals": "raftq.cli.output.typer_internals",
    "raftq.cli.usage": "raftq.cli.output.usage",
}
"""Maps an old module to its new path. A package's entry also covers its submodules."""


def _moved_to(module, names):
    return {name: f"{module}:{name}" for name in names.split()}


NAMES = {
    "raftq.app.durable.drivers": _moved_to(
        "raftq.app.durable.drivers.driver", "StepDriver _RETRY_SECONDS run_blocking shared_views"
    ),
    "raftq.app.durable.drivers.step_calls": _moved_to(
        "raftq.app.durable.drivers.thread_pool", "_IDLE_SECONDS"
    ),
    "raftq.app.durable.records.step_digests": _moved_to(
        "raftq.app.durable.records.spawn_digests", "of_any_job of_calls"
    ),
    "raftq.app.execution.perform": _moved_to(
        "raftq.app.execution.interrupting", "Limited TASK_CALLERS interrupt_run"
    ),
    "raftq.app.serialization.value_channels": {
        **_moved_to("raftq.app.serialization.sent_values", "pack_progress"),
        **_moved_to(
            "raftq.app.serialization.value_types",
            "ValueType decode_untyped encode_signal signal_type step_type",
        ),
    },
    "raftq.cli.backups.download": {"OutOfSpace": None},
    "raftq.cli.output.settings_text": _moved_to(
        "raftq.cli.inputs.settings", "read_count read_weights"
    ),
    "raftq.client.frame_internals": {"garbage_collection_paused": "contextlib:nullcontext"},
    "raftq.django.json_values": {
        "with_secret_parameters": "raftq.django.secret_parameters:with_secret_parameters"
    },
    "raftq.local_cluster": {
        "SystemRandom": "raftq.local_cluster.ports:SystemRandom",
        "free_ports": "raftq.local_cluster.cluster:free_ports",
    },
    "raftq.worker.supervision.process": _moved_to(
        "raftq.worker.supervision.registration",
        "declare declare_once left_over sync_limits sync_schedules",
    ),
}
"""For a module of today, maps each name that has left it to "module:name". Patches go there too.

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

        patches = {}

        class Forwarding(ModuleType):
            def __setattr__(self, name, value):
                if not names.get(name):
                    return super().__setattr__(name, value)
                if name in vars(self):  # The module still exports the name.
                    super().__setattr__(name, value)
                path, _, new_name = names[name].partition(":")
                new_module = import_module(path)
                patches.setdefault(name, (new_module, new_name, getattr(new_module, new_name)))
                return setattr(new_module, new_name, value)

            def __delattr__(self, name):
                """pytest undoes a patch in this way, because the module did not have the name."""
                return setattr(*patches.pop(name)) if name in patches else super().__delattr__(name)

        module.__getattr__, module.__class__ = find, Forwarding


class Deleted(Exception):
    """Stands in for a deleted name. A test's parameters may call it."""
