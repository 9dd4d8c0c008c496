"""Shares the logging of a worker process between the application, its tasks and the worker.

The application owns the root logger, and the worker's default handler only stands in if the root
gets no other. A task may configure logging, but only for as long as it runs. The worker's loggers
stay enabled, although `fileConfig` and `dictConfig` disable existing loggers by default.

`logging` has no hook for a change of configuration, so this wraps its three configuration functions
and `Logger.callHandlers` before the App is imported.
"""

import copy
import inspect
import logging
import logging.config
import threading
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any, Final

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
from raftq.app.tasks.context import Context

_ROOT: Final = logging.getLogger()
_WORKER: Final = logging.getLogger("raftq")
_TASK: Final = logging.getLogger("raftq.task")
"""`current().logger`, whose records are the application's."""
_UNKNOWN_ATTEMPT: Final = 0
"""Stands for the token in a thread that a task has started without passing on its context."""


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
        if not _has_output(_ROOT.handlers):
            _ROOT.setLevel(self._default.level)
        if _WORKER.level == logging.NOTSET:
            _WORKER.setLevel(self._default.level)
        enable_worker_loggers()
        self._wrap_configuration()
        self._wrap_call_handlers()
        mask_log_records()
        capture_attempt_logs()

    def finish_startup(self) -> None:
        """Take the current configuration as the application's. Call this before the first task."""
        self._app_threads = set(threading.enumerate())
        mask_log_records()  # The App may have replaced the record factory.
        if not _has_output(_ROOT.handlers):
            # From now on, `basicConfig` or `addHandler` in a task does not displace it.
            _ROOT.addHandler(self._default)
        if _TASK.level == logging.NOTSET and _ROOT.level < _WORKER.level:
            _TASK.setLevel(max(_ROOT.level, 1))  # 0 would inherit the level of the worker's logger.

    # ------------------------------------------------------------ records

    def _wrap_call_handlers(self) -> None:
        call_handlers = logging.Logger.callHandlers

        @wraps(call_handlers)
        def route(logger: logging.Logger, record: logging.LogRecord) -> None:
            if isinstance(run := current_run.get(), Context):
                _add_attempt(record, run)
            if logger is not _TASK and logger.name.partition(".")[0] == _WORKER.name:
                self._handle_worker_record(logger, record)
                return
            if not _has_output(_ROOT.handlers) and _ROOT in _ancestry(logger):
                _handle(self._default, record)
                if not logger.hasHandlers():
                    return  # `logging.lastResort` would print it again.
            call_handlers(logger, record)

        logging.Logger.callHandlers = route  # type: ignore[method-assign, assignment]

    def _handle_worker_record(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        """Pass a record to the application's handlers, whatever a running task has configured."""
        for ancestor in _ancestry(logger):
            handlers = ancestor.handlers
            if ancestor is _ROOT:
                handlers = saved.handlers if (saved := _saved) else handlers
                handlers = handlers if _has_output(handlers) else [self._default]
            for handler in handlers:
                _handle(handler, record if handler is self._default else _spelled_out(record))

    # ------------------------------------------------------------ configuration

    def _wrap_configuration(self) -> None:
        basic_config = logging.basicConfig
        dict_config = logging.config.dictConfig
        file_config = logging.config.fileConfig

        @wraps(basic_config)
        def configure_basic(**options: Any) -> None:
            frame = inspect.currentframe()
            if frame and frame.f_back and frame.f_back.f_globals.get("__name__") == "logging":
                return  # `logging.info` calls it for a root without handlers, which is no setup.
            with self._configuring():
                basic_config(**options)

        @wraps(dict_config)
        def configure_from_dict(config: Mapping[str, Any]) -> None:
            with self._configuring() as overrides:
                dict_config({**config, **overrides})

        @wraps(file_config)
        def configure_from_file(*args: Any, **kwargs: Any) -> None:
            arguments = inspect.signature(file_config).bind(*args, **kwargs).arguments
            with self._configuring() as overrides:
                file_config(**{**arguments, **overrides})

        logging.basicConfig = configure_basic
        logging.config.dictConfig = configure_from_dict
        logging.config.fileConfig = configure_from_file

    @contextmanager
    def _configuring(self) -> Generator[dict[str, Any]]:
        """Surround a call that configures logging, and yield the options to override in it."""
        if isinstance(run := current_run.get(), Context):
            token = run.token
        elif self._app_threads is None or threading.current_thread() in self._app_threads:
            try:
                yield {}
            finally:
                enable_worker_loggers()
            return
        else:
            token = _UNKNOWN_ATTEMPT
        with _lock, _configured_by_attempt(token):
            yield {"disable_existing_loggers": False}


@contextmanager
def _configured_by_attempt(token: int) -> Generator[None]:
    """Save the root logger, and protect what other tasks need from the call in the block."""
    global _saved
    saved = _saved = _saved or _SavedRoot(list(_ROOT.handlers), _ROOT.level, set())
    saved.tokens.add(token)
    known = list(_ROOT.manager.loggerDict.values())
    loggers = [logger for logger in known if isinstance(logger, logging.Logger)]
    disabled = [logger for logger in loggers if logger.disabled]
    handlers = {*saved.handlers, *(handler for logger in loggers for handler in logger.handlers)}
    # The call closes every handler of the process, and some never write again afterwards.
    for handler in handlers:
        vars(handler)["close"] = lambda: None
    try:
        yield
    finally:
        for handler in handlers:
            del vars(handler)["close"]
        for logger in disabled:
            logger.disabled = True
        _ROOT.setLevel(min(_ROOT.level, saved.level))  # The history keeps what passes this level.


def _has_output(handlers: list[logging.Handler]) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in handlers)


def _ancestry(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield the loggers whose handlers receive the records of `logger`."""
    yield logger
    if logger.propagate and logger.parent is not None:
        yield from _ancestry(logger.parent)


def _handle(handler: logging.Handler, record: logging.LogRecord) -> None:
    if record.levelno >= handler.level:
        handler.handle(record)


def _add_attempt(record: logging.LogRecord, run: Context) -> None:
    """Mask the `extra` fields, and add the attempt's ids for the application's formatters."""
    fields = vars(record)
    if run.secrets:
        fields |= {key: run.secrets.value(value) for key, value in extra_fields(record).items()}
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
