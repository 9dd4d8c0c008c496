"""What the deployment check reports about patches, from a replay and from the source."""

import ast
import inspect
import textwrap
from collections.abc import Collection, Iterator
from typing import Any

from raftq.app.durable.code_changes.declared_patches import may_need_old_branch
from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.tasks.patch_stages import PatchStage
from raftq.app.tasks.task import Task


def held_patches(records: LoadedRecords, patches: Patches) -> dict[str, PatchStage]:
    """Return the declared patches whose next stage could not continue the replayed task."""

    def is_held(name: str, stage: PatchStage) -> bool:
        if stage is PatchStage.DROPPED:
            return name in records.required_patches
        return may_need_old_branch(records, name)

    return {name: stage for name, stage in patches.declared.items() if is_held(name, stage)}


def findings(records: LoadedRecords, patches: Patches) -> Iterator[tuple[str, str]]:
    """Yield a kind and a text for each branch that a worker would assume without evidence."""
    passed = [record for record in records.call_records if record.is_called]
    for name, stage in patches.declared.items():
        if stage is PatchStage.DROPPED and may_need_old_branch(records, name):
            yield "patch_order", f"may have taken the old branch of the dropped patch {name!r}"
        if name not in patches.answers and any(x.patch_answers.get(name) is False for x in passed):
            yield "patch_order", f"took the old branch of {name!r}, whose `if` is missing"
    applied = {name for record in passed for name, answer in record.patch_answers.items() if answer}
    for name in sorted(applied - patches.answers.keys()):
        yield "unasked_patch", f"would pass the patch {name!r} without asking for it"


def undeclared_names(task: Task[..., Any]) -> Iterator[str]:
    """Describe the calls in a task's own function that its declaration would reject."""
    if task._patches:
        for name in sorted(_names_in_source(task.function) - task._patches.keys()):
            yield f"would fail at run.patched({name!r}), which it does not declare"


def undeclared_in_modules(tasks: Collection[Task[..., Any]]) -> set[str]:
    """Find the undeclared patches in the modules of durable tasks; replays may miss some."""
    modules = {inspect.getmodule(x.function) for x in tasks if x.version and not x._patches}
    names = {name for module in modules for name in _names_in_source(module)}
    return names - {name for task in tasks for name in task._patches}


def _names_in_source(owner: Any) -> set[str]:
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(owner)))
    except OSError, TypeError, SyntaxError:  # It has no source, or none that stands alone.
        return set()
    names: set[str] = set()
    for node in ast.walk(tree):
        match node:
            case ast.Call(ast.Attribute(attr="patched"), [ast.Constant(str(name))]):
                names.add(name)
            case _:
                pass
    return names
