"""Shares the logging of a worker process between the application, its tasks and the worker.

The application owns the root logger, and the worker's default handler only stands in if the root
gets no other. A task may configure the root, but only for itself and while it runs. The worker's
loggers stay enabled, although `fileConfig` and `dictConfig` disable existing loggers by default.

`logging` has no hook for a change of configuration, so this wraps its three configuration functions
and `Logger.callHandlers` before the App is imported.
"""

import copy
import inspect
import io
import logging
import logging.config
import sys
import threading
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final

from raftq.app.context import Context
from raftq.app.execution.log_capture import capture_attempt_logs, extra_fields
from raftq.app.execution.log_masking import mask_log_records
from raftq.app.execution.logs import (
    Level,
    Style,
    default_handler,
    enable_worker_loggers,
    fields_as_text,
)
from raftq.app.jobs.run_control import current_run
from raftq.protocol.wire.envelope import HIDDEN

_ROOT: Final = logging.getLogger()
_WORKER: Final = logging.getLogger("raftq")
_TASK: Final = logging.getLogger("raftq.task")
"""`current().logger`, whose records are the application's."""
_UNKNOWN_ATTEMPT: Final = 0
"""Stands for the token in a thread that a task has started without passing on its context."""
_DISCARD: Final = logging.NullHandler()
_KEEP_LOGGERS: Final[Mapping[str, Any]] = {"disable_existing_loggers": False}


@dataclass(slots=True)
class _SavedRoot:
    """The application's root logger, while attempts have replaced its configuration."""

    handlers: list[logging.Handler]
    level: int
    tokens: set[int]
    """The fencing tokens of those attempts."""


_saved: _SavedRoot | None = None
_lock: Final = threading.RLock()


def restore_root_logger(token: int) -> None:
    """Undo the logging configuration of an attempt that has finished, if it made one."""
    global _saved
    if (saved := _saved) is None:
        return
    with _lock:
        if saved is _saved:
            saved.tokens -= {token, _UNKNOWN_ATTEMPT}
            if not saved.tokens:
                _ROOT.handlers, _saved = saved.handlers, None
                _ROOT.setLevel(saved.level)


class LogRouting:
    """The logging of this process. Create it once, before the App is imported."""

    def __init__(self, level: Level, style: Style, process: str) -> None:
        self._default = default_handler(level, style, process)
        self._app_threads: set[threading.Thread] | None = None
        """The threads that existed when startup finished, or None until then."""
        self._startup_handlers: list[logging.Handler] = []
        if not _has_output(_ROOT.handlers):
            _ROOT.setLevel(self._default.level)
        if _WORKER.level == logging.NOTSET:
            _WORKER.setLevel(self._default.level)
        enable_worker_loggers()
        self._wrap_configuration()
        self._wrap_call_handlers()
        mask_log_records()
        capture_attempt_logs()
        if isinstance(stdout := sys.stdout, io.TextIOWrapper):  # A pipe is block-buffered.
            stdout.reconfigure(line_buffering=True)

    def finish_startup(self) -> None:
        """Take the current configuration as the application's. Call this before the first task."""
        self._app_threads = set(threading.enumerate())
        mask_log_records()  # The App may have replaced the record factory.
        if not _has_output(_ROOT.handlers):
            # From now on, `basicConfig` or `addHandler` in a task does not displace it.
            _ROOT.addHandler(self._default)
        self._startup_handlers = list(_ROOT.handlers)
        if _TASK.level == logging.NOTSET and _ROOT.level < _WORKER.level:
            _TASK.setLevel(max(_ROOT.level, 1))  # 0 would inherit the level of the worker's logger.

    def _current_token(self) -> int | None:
        """Return the token of the attempt that the caller belongs to, or None for the App."""
        if isinstance(run := current_run.get(), Context):
            return run.token
        if self._app_threads is None or threading.current_thread() in self._app_threads:
            return None
        return _UNKNOWN_ATTEMPT

    # ------------------------------------------------------------ records

    def _wrap_call_handlers(self) -> None:
        call_handlers = logging.Logger.callHandlers

        @wraps(call_handlers)
        def route(logger: logging.Logger, record: logging.LogRecord) -> None:
            if isinstance(run := current_run.get(), Context):
                _add_attempt(record, run)
            is_worker = logger is not _TASK and logger.name.partition(".")[0] == _WORKER.name
            root_handlers = self._root_handlers(is_worker)
            if is_worker and _would_lose_warning(record, root_handlers):
                root_handlers = [self._default]
            if is_worker or root_handlers is not _ROOT.handlers:
                for ancestor in _ancestry(logger):
                    for handler in root_handlers if ancestor is _ROOT else ancestor.handlers:
                        # A task may have closed the handler's stream, and the worker must continue.
                        with suppress(*[ValueError] if is_worker else []):
                            self._handle(handler, record, is_worker)
                # An earlier wrapper, such as that of Sentry's SDK, must still see the record.
                logger = logging.Logger(logger.name)
                logger.handlers = [_DISCARD]
            call_handlers(logger, record)

        logging.Logger.callHandlers = route  # type: ignore[method-assign, assignment]

    def _root_handlers(self, is_worker: bool) -> list[logging.Handler]:
        """Return the application's handlers, unless the caller's own attempt has replaced them."""
        handlers = _ROOT.handlers
        if (saved := _saved) and (is_worker or self._current_token() not in saved.tokens):
            handlers = saved.handlers
        return handlers if _has_output(handlers) else [self._default]

    def _handle(self, handler: logging.Handler, record: logging.LogRecord, is_worker: bool) -> None:
        if is_worker and handler is self._default:
            handler.handle(record)  # Only the level of the `raftq` logger applies.
        elif record.levelno >= handler.level:
            handler.handle(_spelled_out(record) if is_worker else record)

    # ------------------------------------------------------------ configuration

    def _wrap_configuration(self) -> None:
        basic_config = logging.basicConfig
        dict_config = logging.config.dictConfig
        file_config = logging.config.fileConfig

        @wraps(basic_config)
        def configure_basic(**options: Any) -> None:
            frame = inspect.currentframe()
            if frame and frame.f_back and frame.f_back.f_globals.get("__name__") == "logging":
                return  # `logging.info` calls it for a root without handlers, which is not a setup.
            if _ROOT.handlers and not options.get("force"):
                return  # It would have no effect.
            with self._configuring() as is_attempt:
                if is_attempt:
                    _ROOT.handlers = []  # `force` would close them.
                basic_config(**options)

        @wraps(dict_config)
        def configure_from_dict(config: Mapping[str, Any]) -> None:
            with self._configuring() as is_attempt:
                dict_config({**config, **(_KEEP_LOGGERS if is_attempt else {})})

        @wraps(file_config)
        def configure_from_file(*args: Any, **kwargs: Any) -> None:
            arguments = inspect.signature(file_config).bind(*args, **kwargs).arguments
            with self._configuring() as is_attempt:
                file_config(**{**arguments, **(_KEEP_LOGGERS if is_attempt else {})})

        logging.basicConfig = configure_basic
        logging.config.dictConfig = configure_from_dict
        logging.config.fileConfig = configure_from_file

    @contextmanager
    def _configuring(self) -> Generator[bool]:
        """Surround a call that configures logging, and yield whether an attempt makes it."""
        global _saved
        if (token := self._current_token()) is None:
            try:
                yield False
            finally:
                enable_worker_loggers()
            return
        with _lock:
            # Some scripts remove all handlers first, so that `basicConfig` has an effect.
            handlers = list(_ROOT.handlers or self._startup_handlers)
            saved = _saved = _saved or _SavedRoot(handlers, _ROOT.level, set())
            saved.tokens.add(token)
            with _preserving_others(saved.level):
                yield True


@contextmanager
def _preserving_others(level: int) -> Generator[None]:
    """Protect what other tasks need from the configuration call in the block."""
    known = list(_ROOT.manager.loggerDict.values())
    disabled = [log for log in known if isinstance(log, logging.Logger) and log.disabled]
    # The call closes the handlers in this list and removes them from it. Some would never write
    # again, and none would be flushed at exit. No public function lists the handlers that are not
    # attached to a logger, such as those of a `QueueListener`.
    registry: list[object] = vars(logging)["_handlerList"]
    registered = registry[:]
    registry.clear()
    try:
        yield
    finally:
        registry[:0] = registered
        for logger in disabled:
            logger.disabled = True
        _ROOT.setLevel(min(_ROOT.level, level))  # The history keeps what passes this level.


def _has_output(handlers: list[logging.Handler]) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in handlers)


def _would_lose_warning(record: logging.LogRecord, root_handlers: list[logging.Handler]) -> bool:
    """Return whether the root takes only worse problems, as with Django's `mail_admins`.

    Failed attempts are warnings. An App that gives the `raftq` logger a handler keeps control.
    """
    if record.levelno < logging.WARNING or _WORKER.handlers:
        return False
    return not _has_output([sink for sink in root_handlers if sink.level <= record.levelno])


def _ancestry(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield the loggers whose handlers receive the records of `logger`."""
    yield logger
    if logger.propagate and logger.parent is not None:
        yield from _ancestry(logger.parent)


def _add_attempt(record: logging.LogRecord, run: Context) -> None:
    """Mask the `extra` fields, and add the attempt's ids for the application's formatters."""
    fields = vars(record)
    if run.secrets:
        for key, value in extra_fields(record, with_ids=True).items():
            try:
                fields[key] = run.secrets.value(value)
            except Exception:  # Its `__str__` failed, which must not fail the caller.
                fields[key] = HIDDEN
    fields.setdefault("task_id", str(run.task_id))
    fields.setdefault("task_name", run.name)
    fields.setdefault("attempt", run.attempt)
    fields.setdefault("token", run.token)


def _spelled_out(record: logging.LogRecord) -> logging.LogRecord:
    """Return a record whose message includes its fields, which most formatters would omit."""
    event = record.getMessage()
    fields = extra_fields(record, with_ids=True)
    spelled = copy.copy(record)
    spelled.msg, spelled.args = f"{event.replace('%', '%%')}%s", (fields_as_text(fields),)
    vars(spelled).setdefault("event", event)
    return spelled
