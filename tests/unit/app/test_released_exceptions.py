"""Exceptions keep the qualified names that releases have stored in error texts and step records."""

import pickle
import sys
import zlib
from importlib import import_module

import msgspec
import pytest

from raftq.app.durable.failures.exception_records import rebuild
from raftq.app.durable.failures.exceptions.format import Error, ErrorClass
from raftq.app.durable.failures.exceptions.loaded_classes import ClassName
from raftq.app.errors import LimitReached
from raftq.app.errors.remote_error import type_name

RELEASED = {
    "raftq.app.errors": "ArgumentChangedWarning",
    "raftq.app.execution.outcomes": (
        "ChildStartupFailed LeaseEnded RequeueTask RunCrashed RunStopped StillRunning"
    ),
    "raftq.app.jobs.feeds": "NotEmitted",
    "raftq.app.running.durable.step_threads": "StepInterrupted",
    "raftq.app.running.durable.transaction_rows": "RowChanged",
    "raftq.app.running.durable.transactions": "TransactionInDoubt",
    "raftq.app.serialization.record_reader": "_AmbiguousValue",
    "raftq.app.serialization.slots": "ClassMismatch",
    "raftq.app.tasks.batch": "WrongBatchResult",
    "raftq.client.transport.dialling": "HttpPort",
    "raftq.codecs": "CodecError StoreUnavailable UndecodableValue",
    "raftq.common.text_files": "NotUtf8",
    "raftq.protocol.errors": (
        "CommitTimeout Conflict ConnectionLost CorruptRecord DataDirLocked DiskFull EventsLost "
        "Forbidden ForgottenTask InternalError InvalidRequest KeyTaken LeadershipLost LeaseLost "
        "NoLeader NotLeader NotReady OutcomeUnknown PayloadTooLarge QueueFull RaftqError "
        "RateLimited RemovedFromCluster RequestError ShuttingDown StorageError SyncFailed "
        "TaskCancelled UnavailableError UnknownMethod UnknownSchedule UnknownTask "
        "UnsupportedFormat UnsupportedVersion"
    ),
    "raftq.worker": "DoNotRetry RetryLater TimeLimitExceeded",
    "raftq.worker.apps.loading": "AppNotFound",
    "raftq.worker.errors": (
        "CancelRequested InvalidArguments InvalidStep InvalidTask NotRunning ResultTimeout "
        "RunFailed StepTimeout Suspended TaskFailed UnknownTaskName UnreadablePayload "
        "UnreadableResult UnstorableResult WaitTimeout"
    ),
    "raftq.worker.executors.timed_run": "Interrupted",
}
"""What a task can receive, also as a cause. If a class moves, set its `__module__` to this name."""
each_exception = pytest.mark.parametrize(
    ("module", "name"),
    [
        *((module, name) for module, names in RELEASED.items() for name in names.split()),
        # The quick suite runs without Celery.
        pytest.param("raftq.celery.options", "IgnoredOptionWarning", marks=pytest.mark.slow),
    ],
)


@each_exception
def test_an_exception_is_stored_and_pickled_under_its_released_name(module, name):
    kind = getattr(import_module(module), name)
    assert type_name(kind) == f"{module}.{name}"
    assert pickle.loads(pickle.dumps(kind)) is kind


@each_exception
def test_a_released_record_is_replayed_without_importing_its_old_module(module, name, monkeypatch):
    kind = getattr(import_module(module), name)
    monkeypatch.delitem(sys.modules, module)
    assert replayed_class(module, name) is kind


def test_the_time_limit_keeps_both_of_its_released_names():
    assert type_name(LimitReached) == "raftq.worker.TimeLimitExceeded"
    assert replayed_class("raftq.app.errors", "LimitReached") is LimitReached


def replayed_class(module, name):
    recorded = ErrorClass(ClassName(module, name, is_global=True, is_exception=True), members={})
    error = Error([recorded], state={}, texts={}, members=[])
    return rebuild(zlib.compress(msgspec.msgpack.encode(error)), pytest.fail).__class__
