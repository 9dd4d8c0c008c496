"""Reports the run time and the exception of each Celery task to the history.

Celery acks a message whatever the outcome, and by default before the task runs. With every pool,
the outcome arrives at the task's `Request` in the worker's main process, which also has the
message. No signal has all of this, so each received request gets a subclass that observes it.
It also covers the errbacks and retries that the main process sends; see `continuations`.
If it abandons one at shutdown, that is logged, and the `Reject` has no task to requeue.
"""

import logging
import time
from contextlib import suppress
from typing import Any, Final

from billiard.einfo import ExceptionWithTraceback
from celery import signals
from celery.exceptions import Ignore, Reject, Retry, TimeLimitExceeded
from celery.utils.serialization import UnpickleableExceptionWrapper

from raftq.app.errors.remote_error import RemoteError, type_name
from raftq.celery import continuations
from raftq.celery.celery_internals import extend_request

_log = logging.getLogger(__name__)
_CHAINED: Final = "\nDuring handling of the above exception, another exception occurred:\n"


def observe_requests() -> None:
    """Start observing the requests of this process. A second call has no effect."""
    signals.task_received.connect(_on_received, weak=False, dispatch_uid=__name__)


def _on_received(request: Any, **_: Any) -> None:
    if hasattr(request.message, "report_run"):  # Otherwise it is from another broker.
        extend_request(request, _observing)


def _observing(base: Any) -> Any:
    class Request(base):
        __slots__ = ()

        def reject(self, *args: Any, **kwargs: Any) -> Any:
            if not self.acknowledged:  # The cluster records this failure and its run time itself.
                self.message.report_run = None
            return base.reject(self, *args, **kwargs)

        def on_success(self, outcome: Any, **kwargs: Any) -> Any:
            returned = base.on_success(self, outcome, **kwargs)  # It may call `on_failure`.
            has_failed, _, seconds = outcome
            if not has_failed:
                _report(self, seconds=seconds)
            return returned

        def on_failure(self, exc_info: Any, *args: Any, **kwargs: Any) -> Any:
            _requeue_if_retry_was_abandoned(_exception(exc_info))
            try:
                with continuations.ending(self), suppress(Reject):
                    return base.on_failure(self, exc_info, *args, **kwargs)
            finally:
                try:
                    _report(self, _error_text(exc_info))
                except Exception:  # The exception's own code runs here, and must not stop Celery.
                    _log.debug("a task's exception could not be reported", exc_info=True)

        def on_timeout(self, soft: bool, timeout: float) -> Any:
            with continuations.ending(self), suppress(Reject):
                base.on_timeout(self, soft, timeout)
            if not soft:
                _report(self, RemoteError.of(TimeLimitExceeded(timeout)).text)

    return Request


def _requeue_if_retry_was_abandoned(error: BaseException) -> None:
    """`retry()` wraps any error in a final `Reject`, even the one of `sending.until_sent`."""
    if isinstance(error, Reject) and isinstance(error.reason, Reject):
        error.requeue = error.reason.requeue


def _exception(exc_info: Any) -> Any:
    error = exc_info.exception
    return error.exc if isinstance(error, ExceptionWithTraceback) else error


def _report(request: Any, error: str = "", seconds: float | None = None) -> None:
    """Report the first outcome of a request that was acked."""
    message = request.message
    if request.acknowledged and (report := message.report_run) is not None:
        message.report_run = None
        if seconds is None:
            seconds = time.time() - request.time_start if request.time_start else 0.0
        report(seconds, error)


def _error_text(exc_info: Any) -> str:
    error, calls = _exception(exc_info), str(exc_info.traceback or "")
    if isinstance(error, Ignore):
        return ""
    kind = type_name(exc_info.type)
    if isinstance(error, Retry) and isinstance(error.exc, BaseException):
        # Errors are grouped by their place, which would be the call of `retry` for all of them.
        error, calls = error.exc, calls.rpartition(_CHAINED)[0]
        kind = type_name(type(error))
    if isinstance(error, UnpickleableExceptionWrapper):
        kind = f"{error.exc_module}.{error.exc_cls_name}"
    message = ""
    with suppress(Exception):
        message = str(error)
    return RemoteError(kind, message, calls).text
