"""Recognizes the tasks with which Celery continues accepted work.

A *continuation* is a retry, a replacement, the next link of a chain, a callback, an errback or the
body of a chord. Celery sends them like any other task, so each outgoing task is compared with what
the request of the running task declares. `sending` describes how they are then sent.
"""

from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, cast
from weakref import WeakKeyDictionary

import celery
from celery import signals
from celery.app.task import Context
from kombu.utils.functional import maybe_list

from raftq.celery import sending

_app: Final = cast(Any, celery.current_app)
"""A proxy for the app of the running worker."""
_CHORD_UNLOCK: Final = "celery.chord_unlock"
"""The task that waits for a chord's header if the result backend has no native chords."""
_BUILT_IN_SENDERS: Final = (_CHORD_UNLOCK, "celery.chord", "celery.chunks", "celery.group")
"""Celery's own tasks that only send the parts of a workflow."""


class _Call(NamedTuple):
    """The parts of a message or a signature that identify a task."""

    name: str
    id: str | None
    args: Any
    kwargs: Any
    nesting: int
    """How many tasks it has replaced."""


class _Declared:
    """An index of the tasks in some signatures, which can be groups of many thousands."""

    def __init__(self, signatures: list[Any]) -> None:
        self.signatures = signatures
        self._ids: set[str] = set()
        self._without_id: list[Any] = []
        for task in _tasks_in(signatures):
            if task_id := _options(task).get("task_id"):
                self._ids.add(task_id)
            else:
                self._without_id.append(task)

    def __contains__(self, call: _Call) -> bool:
        return call.id in self._ids or any(_is_call_of(x, call) for x in self._without_id)


_next_links: Final = WeakKeyDictionary[Context, Any]()
_declared: Final = WeakKeyDictionary[Context, _Declared]()
_ending: Final = ContextVar[Context | None]("raftq_ending_request", default=None)
_continued_chord: Final = ContextVar[str | None]("raftq_continued_chord", default=None)


def observe_tasks() -> None:
    """Start recognizing the continuations of this process. A second call has no effect."""
    for signal, receiver in (
        (signals.worker_init, _on_worker_init),
        (signals.worker_shutting_down, _on_shutdown),
        (signals.task_prerun, _before_task),
        (signals.task_postrun, _after_task),
        (signals.before_task_publish, _before_publish),
        (signals.after_task_publish, _after_publish),
    ):
        signal.connect(receiver, weak=False, dispatch_uid=__name__)


@contextmanager
def ending(request: Any) -> Generator[None]:
    """Recognize what a worker's main process sends for a lost, timed-out or revoked task."""
    # These raise AttributeError for a message without a workflow, as other languages send them.
    errbacks, chord = getattr(request, "errbacks", None), getattr(request, "chord", None)
    token = _ending.set(Context(id=request.id, errbacks=errbacks, chord=chord))
    try:
        yield
    finally:
        _ending.reset(token)
        sending.is_continuation.set(False)


def begin_chord(group_id: str, body: Any) -> None:
    """Record whether a chord whose header is about to be sent continues the running task."""
    if (request := _request()) and _is_signature_declared(body, request):
        _continued_chord.set(group_id)


def is_continued_chord(group_id: str) -> bool:
    """Return whether a chord continues the running task, or has that task in its header."""
    request = _request()
    return request is not None and group_id in (_continued_chord.get(), request.group)


def _on_worker_init(sender: Any, **_: Any) -> None:
    sending.start_worker(sender.app.conf.event_exchange)


def _on_shutdown(**_: Any) -> None:
    sending.begin_shutdown()


def _before_task(task: Any, **_: Any) -> None:
    if task.request.chain:  # Older versions of Celery remove the link before they send it.
        _next_links[task.request] = task.request.chain[-1]


def _after_task(**_: Any) -> None:
    sending.is_continuation.set(False)  # A publish that failed has no signal.


def _before_publish(sender: str, body: Any, headers: Any, **_: Any) -> None:
    sending.is_continuation.set(False)
    if request := _request():
        sending.is_continuation.set(_continues(_sent_call(sender, body, headers), request))


def _after_publish(**_: Any) -> None:
    # With `task_send_sent_event`, the channel resets the flag after the event.
    if sending.is_continuation.get() and not _app.conf.task_send_sent_event:
        sending.is_continuation.set(False)


def _request() -> Context | None:
    """Return the request of the task that this thread runs or ends for a worker."""
    task = _app.current_worker_task
    if task is None:
        return _ending.get()
    return None if task.request.is_eager else task.request


def _sent_call(name: str, body: Any, headers: Any) -> _Call:
    if isinstance(body, Mapping):  # Celery's protocol 1.
        return _Call(name, body["id"], body["args"], body["kwargs"], 0)
    return _Call(name, headers["id"], body[0], body[1], headers.get("replaced_task_nesting") or 0)


def _continues(call: _Call, request: Context) -> bool:
    is_retry_or_replacement = call.id == request.id
    is_part_of_replacement = call.nesting > (request.get("replaced_task_nesting") or 0)
    if (
        is_retry_or_replacement
        or is_part_of_replacement
        or request.get("task") in _BUILT_IN_SENDERS
    ):
        return True
    if call.name == _CHORD_UNLOCK:
        return _is_signature_declared(call.args[1], request)
    return call in _declared_by(request)


def _is_signature_declared(signature: Any, request: Context) -> bool:
    for task in _tasks_in([signature]):
        options = _options(task)
        nesting = options.get("replaced_task_nesting") or 0
        call = _Call(task["task"], options.get("task_id"), task["args"], task["kwargs"], nesting)
        if _continues(call, request):
            return True
    return False


def _declared_by(request: Context) -> _Declared:
    """Return the index for a request, which its task may have changed since the last call."""
    links = [_next_links.get(request), *(request.chain or ())[-1:], request.chord]
    signatures = [*filter(None, links), *(request.callbacks or ()), *(request.errbacks or ())]
    declared = _declared.get(request)
    if declared is None or [*map(id, declared.signatures)] != [*map(id, signatures)]:
        declared = _declared[request] = _Declared(signatures)
    return declared


def _tasks_in(signatures: Any) -> Iterator[Any]:
    """Yield the tasks of one or more signatures, and the errbacks that a failed chord calls."""
    for signature in [signatures] if isinstance(signatures, Mapping) else signatures or ():
        kind, parts = signature.get("subtask_type"), signature.get("kwargs") or {}
        if kind in ("chain", "group"):
            yield from _tasks_in(parts["tasks"])
        elif kind == "chord":
            yield from _tasks_in(parts["header"])
            yield from _tasks_in(parts["body"])
        else:
            yield signature
        yield from _tasks_in(maybe_list(_options(signature).get("link_error")))


def _options(signature: Any) -> Any:
    return signature.get("options") or {}


def _is_call_of(signature: Any, call: _Call) -> bool:
    """Return whether a call has a signature's arguments, after the one that Celery prepends."""
    if signature["task"] != call.name:
        return False
    args, kwargs = list(signature.get("args") or ()), signature.get("kwargs") or {}
    sent = list(call.args)
    has_args = sent == args or (not signature.get("immutable") and sent[1:] == args)
    return has_args and kwargs.items() <= call.kwargs.items()
