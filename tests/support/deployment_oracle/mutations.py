"""Ways to disable one rule for changed code, each with a deployment that needs the rule."""

from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from msgspec.structs import replace
from tests.support.deployment_oracle.examples import (
    AT_ONCE,
    EXAMPLES,
    ROLLBACK,
    changed_value,
    deploy,
    edit,
    replaced,
)
from tests.support.deployment_oracle.programs import (
    ADDED,
    CLEANED,
    DROPPED,
    NEW,
    OLD,
    REMOVED,
    SHARED,
    Deployment,
    Flag,
    Sleep,
    Spawn,
    Step,
    Wait,
)

from raftq.app.deployment_check import replayer
from raftq.app.durable import journal
from raftq.app.durable.code_changes import declared_patches, renamed_steps, repeated_work
from raftq.app.durable.code_changes.added_signals import AddedSignals
from raftq.app.durable.code_changes.missing_classes import MissingClasses
from raftq.app.durable.code_changes.newer_code import NewerCode
from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.code_changes.repeated_work import RepeatedWorkGuard
from raftq.app.durable.operations.spawn_matcher import SpawnMatcher
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records import loaded
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.tasks import task


class Mutation(NamedTuple):
    apply: partial
    """Returns the context in which the rule is disabled."""
    deployment: Deployment


def _replacing(owner, name, replacement):
    return partial(patch.object, owner, name, replacement)


def _returning(owner, name, value=None):
    return partial(patch.object, owner, name, return_value=value)


def _renamed(declaration, failure="none"):
    step = Step("step", failure=failure)
    return edit("rename", declaration, step, replace(step, is_renamed=True))


def _without_delay(*args, original=NewerCode._new_wait_for):
    return replace(original(*args), timeout_ms=1)


def _declared(*releases, first=()):
    return deploy(releases, *first, changed_value("patched", Step("offer")), declares_patches=True)


def _with_unbound_marker(outbox, name, operation, _next, original=RecordOutbox.add_marker):
    original(outbox, name, operation, operation.name)


@contextmanager
def _unbound():
    """Either the stages or the marker alone would keep older code from the task."""
    marker = patch.object(RecordOutbox, "add_marker", _with_unbound_marker)
    with marker, patch.object(journal, "missing_code", return_value=None):
        yield


_WAIT = Wait("wait", style="explicit")
_WIDENED = edit("add a signal", "compatible", _WAIT, replace(_WAIT, signals=(SHARED, ADDED)))

MUTATIONS = {
    "a patch is always true": Mutation(
        _returning(Patches, "answer", True), deploy(AT_ONCE, replaced("patched"))
    ),
    "a patch is always false": Mutation(
        _returning(Patches, "answer", False),
        deploy(AT_ONCE, Sleep("first"), replaced("patched")),
    ),
    "a patch has no marker": Mutation(
        _returning(RecordOutbox, "add_marker"),
        # With this seed, the new step is interrupted between its effect and its record.
        replace(deploy(ROLLBACK, replaced("patched"), seed=1), fault_spacing=6),
    ),
    "a failed try has not passed a patch": Mutation(
        _returning(ReplayCursor, "unfinished_steps_ahead", []),
        deploy(AT_ONCE, replaced("patched", "escapes")),
    ),
    "a failed try does not bind older code": Mutation(
        _returning(RepeatedWorkGuard, "stop_if_unfinished_step_skipped"),
        deploy(ROLLBACK, Flag("edit"), Step("first"), replaced("patched flag", "escapes")),
    ),
    "the other branch is never tried": Mutation(
        _returning(Patches, "store_next_trial_if_any", False),
        deploy(ROLLBACK, Flag("edit"), Sleep("first"), replaced("patched flag")),
    ),
    "only its if reaches a marker": Mutation(
        _returning(ReplayCursor, "mark_name_reached"), deploy((NEW, CLEANED), replaced("patched"))
    ),
    "a declared patch does not bind": Mutation(partial(_unbound), _declared(*ROLLBACK)),
    "a retired patch does not bind": Mutation(partial(_unbound), _declared(CLEANED, OLD, NEW)),
    "retired code continues an old task": Mutation(
        _returning(declared_patches, "may_need_old_branch", False), _declared(OLD, CLEANED, NEW)
    ),
    "retired code leaves a new task": Mutation(
        _returning(declared_patches, "may_need_old_branch", True),
        _declared(NEW, CLEANED, first=[Sleep("first")]),
    ),
    "retired code misses the marker": Mutation(
        _returning(ReplayCursor, "mark_patch_reached"), _declared(NEW, CLEANED)
    ),
    "a dropped patch binds": Mutation(
        _replacing(loaded, "PatchStage", SimpleNamespace(DROPPED=None)), _declared(DROPPED, REMOVED)
    ),
    "a shutdown records no try": Mutation(
        _returning(RecordOutbox, "on_step_started"), EXAMPLES["shutdown in the old branch"]
    ),
    "a missing class ends the task": Mutation(
        _returning(MissingClasses, "suspend_if_class_is_missing"), EXAMPLES["moved exception"]
    ),
    "a former name is ignored": Mutation(
        _replacing(
            renamed_steps,
            "resolve_step_names",
            lambda _records, _cursor, name, former: (name, former),
        ),
        deploy(AT_ONCE, _renamed("formerly")),
    ),
    "a renamed step has a new key": Mutation(
        _replacing(
            renamed_steps, "resolve_step_names", lambda _records, _cursor, name, _former: (name, "")
        ),
        deploy(AT_ONCE, _renamed("formerly", "escapes")),
    ),
    "a higher version is not binding": Mutation(
        _replacing(
            LoadedRecords,
            "_must_match",
            lambda records, _at, note: note.version == records.replay_version,
        ),
        deploy(ROLLBACK, replaced("version")),
    ),
    "older code never leaves a task": Mutation(
        _returning(NewerCode, "try_branches_or_suspend_if_replay_failed"),
        deploy(ROLLBACK, replaced("version")),
    ),
    "a task is left without a delay": Mutation(
        _replacing(NewerCode, "_new_wait_for", _without_delay),
        deploy(ROLLBACK, replaced("version")),
    ),
    "a release is ignored": Mutation(
        _returning(LoadedRecords, "signal_arrivals", []), deploy((NEW, OLD), replaced("version"))
    ),
    "a version repeats a renamed step": Mutation(
        _returning(repeated_work, "_is_same_work", False), deploy(AT_ONCE, _renamed("version"))
    ),
    "a version stops at every new step": Mutation(
        _returning(repeated_work, "_is_same_work", True), deploy(AT_ONCE, replaced("version"))
    ),
    "a version accepts a changed group": Mutation(
        _returning(SpawnMatcher, "recorded_indexes_or_diverge", range(2)),
        deploy(AT_ONCE, edit("group", "version", Spawn("jobs"), Spawn("jobs", "cab"))),
    ),
    "replaced steps have no warning": Mutation(
        _returning(RepeatedWorkGuard, "warn_if_recorded_step_was_replaced"),
        deploy(AT_ONCE, replaced("version"), Step("later")),
    ),
    "a wait is not widened": Mutation(
        _returning(AddedSignals, "rerecord_if_added_signal_arrived"), deploy(AT_ONCE, _WIDENED)
    ),
    "older code takes an added signal": Mutation(
        _returning(AddedSignals, "diverge_if_signal_not_awaited"),
        deploy((OLD, *ROLLBACK), _WIDENED),
    ),
    "an optional field changes a child": Mutation(
        _replacing(task, "without_defaults", lambda value, encode: encode(value)),
        deploy(AT_ONCE, edit("child's field", "compatible", Spawn("jobs"), Spawn("jobs"))),
    ),
    "the check omits the open wait": Mutation(
        _returning(replayer, "possible_endings", []),
        deploy(AT_ONCE, edit("wait", "none", Sleep("old"), Sleep("new"))),
    ),
    "the check reports nothing": Mutation(
        _returning(replayer.ReplayReport, "add"), deploy(AT_ONCE, replaced("version"))
    ),
}
