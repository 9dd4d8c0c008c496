"""Routes and formats the log records of worker processes, for stderr and for the history.

structlog renders the output, as JSON lines unless stderr is a terminal. Every line that is logged
during an attempt carries the task's ids and has its secret arguments masked. The worker never logs
arguments, payloads or results.

The masking happens when a record is created, so it also covers the handlers that an application
configures, such as those in Django's `LOGGING`.
"""

import copy
import io
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, TypeAlias, cast

import structlog

from raftq.app.context import Context
from raftq.app.execution.logging_internals import (
    CallHandlers,
    keeping_handlers_open,
    wrap_call_handlers,
    wrap_configuration,
)
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization.secrets import SecretMask
from raftq.protocol.wire.envelope import HIDDEN

Level: TypeAlias = Literal["debug", "info", "warning", "error"]
Style: TypeAlias = Literal["auto", "json", "text"]
_Event: TypeAlias = MutableMapping[str, Any]
_NAME: Final = "raftq-worker"
_COLOURS: Final = {"warning": "33", "error": "31", "critical": "31"}
_DIM: Final = "2"
_MESSAGE_FIELDS: Final = ("error", "reason", "advice")
_ID_FIELDS: Final = frozenset({"task_id", "task_name", "queue", "attempt", "token"})
_NEVER_MASKED: Final = _ID_FIELDS.union(
    {"_record", "_from_structlog", "exc_info", "level", "ts", "process"}
)
"""Fields that the logging itself adds. A short secret could match them by accident."""
_OMITTED_FROM_TEXT: Final = ("ts", "token", "message")
_STANDARD_FIELDS: Final = frozenset(
    {*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "message", "asctime"}
)
_STANDARD_AND_ID_FIELDS: Final = _STANDARD_FIELDS | _ID_FIELDS
_ROOT: Final = logging.getLogger()
_WORKER: Final = logging.getLogger("raftq")
_TASK: Final = logging.getLogger("raftq.task")
"""`current().logger`, whose records are the application's."""
_UNKNOWN_ATTEMPT: Final = 0
"""Stands for the token in a thread that a task has started without passing on its context."""
_DISCARD: Final = logging.NullHandler()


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
    """Restore the application's root logger when the last attempt that configured it finishes."""
    global _saved
    if (saved := _saved) is None:
        return
    with _lock:
        if saved is _saved:  # Otherwise another thread has just restored it.
            # `_UNKNOWN_ATTEMPT` is a task's thread whose attempt is unknown, so any end counts.
            saved.tokens -= {token, _UNKNOWN_ATTEMPT}
            if not saved.tokens:
                _ROOT.handlers, _saved = saved.handlers, None
                _ROOT.setLevel(saved.level)


class LogRouting:
    """Shares the logging of a worker process between the application, its tasks and the worker.

    Create it once, before the App is imported. The application owns the root logger, and the
    worker's default handler only stands in if the root gets no other. A task may configure the
    root, but only for itself and while it runs. The worker's loggers stay enabled, although
    `fileConfig` and `dictConfig` disable existing loggers by default.

    Attempts are identified by their fencing tokens. While any of them has configured the root,
    `_saved` holds their tokens and the application's configuration.
    """

    def __init__(self, level: Level, style: Style, process: str) -> None:
        self._default = _default_handler(level, style, process)
        self._app_threads: set[threading.Thread] | None = None
        """The threads that existed when startup finished, or None until then."""
        self._startup_handlers: list[logging.Handler] = []
        if not _has_output(_ROOT.handlers):
            _ROOT.setLevel(self._default.level)
        if _WORKER.level == logging.NOTSET:
            _WORKER.setLevel(self._default.level)
        _enable_worker_loggers()
        wrap_configuration(self._configuring)
        wrap_call_handlers(self._route)
        mask_log_records()
        if isinstance(stdout := sys.stdout, io.TextIOWrapper):  # A pipe is block-buffered.
            stdout.reconfigure(line_buffering=True)

    def finish_startup(self) -> None:
        """Take the current configuration as the application's. Call this before the first task."""
        self._app_threads = set(threading.enumerate())
        mask_log_records()  # The App may have replaced the record factory.
        if not _has_output(_ROOT.handlers):
            # As a mere fallback, it would be displaced by a task's `basicConfig` or `addHandler`.
            _ROOT.addHandler(self._default)
        self._startup_handlers = list(_ROOT.handlers)
        # Task logs are the application's, so they follow a root that is more verbose than raftq.
        if _TASK.level == logging.NOTSET and _ROOT.level < _WORKER.level:
            _TASK.setLevel(max(_ROOT.level, 1))  # 0 would inherit the level of the worker's logger.

    def _current_token(self) -> int | None:
        """Return the token of the attempt that the caller belongs to, or None for the App."""
        if isinstance(run := current_run.get(), Context):
            return run.token
        if self._app_threads is None or threading.current_thread() in self._app_threads:
            return None
        return _UNKNOWN_ATTEMPT  # A task has started this thread without passing on its context.

    # ------------------------------------------------------------ records

    def _route(
        self, logger: logging.Logger, record: logging.LogRecord, call_handlers: CallHandlers
    ) -> None:
        """Pass a record to its handlers, and then to the log of the attempt that has made it."""
        if isinstance(run := current_run.get(), Context):
            _add_attempt(record, run)
        is_worker = logger is not _TASK and logger.name.partition(".")[0] == _WORKER.name
        root_handlers = self._root_handlers(is_worker)
        if is_worker and _would_lose_warning(record, root_handlers):
            root_handlers = [self._default]
        if is_worker or root_handlers is not _ROOT.handlers:
            for ancestor in _ancestry(logger):
                for handler in root_handlers if ancestor is _ROOT else ancestor.handlers:
                    if is_worker:
                        self._handle_worker_record(handler, record)
                    elif record.levelno >= handler.level:
                        handler.handle(record)
            # An earlier wrapper, such as that of Sentry's SDK, must still see the record.
            logger = logging.Logger(logger.name)
            logger.handlers = [_DISCARD]
        call_handlers(logger, record)
        if isinstance(run, Context):
            _keep_for_history(record, run)

    def _root_handlers(self, is_worker: bool) -> list[logging.Handler]:
        """Return the application's handlers, unless the caller's own attempt has replaced them."""
        handlers = _ROOT.handlers
        if (saved := _saved) and (is_worker or self._current_token() not in saved.tokens):
            handlers = saved.handlers
        return handlers if _has_output(handlers) else [self._default]

    def _handle_worker_record(self, handler: logging.Handler, record: logging.LogRecord) -> None:
        with suppress(ValueError):  # A task may have closed the handler's stream.
            if handler is self._default:
                handler.handle(record)  # Only the level of the `raftq` logger applies.
            elif record.levelno >= handler.level:
                handler.handle(_spelled_out(record))

    # ------------------------------------------------------------ configuration

    @contextmanager
    def _configuring(self) -> Generator[bool]:
        """Surround a call that configures logging, and yield whether the caller is an attempt.

        The application's change is permanent. Before an attempt's change, the root is saved.
        """
        global _saved
        if (token := self._current_token()) is None:
            try:
                yield False
            finally:
                _enable_worker_loggers()  # `dictConfig` and `fileConfig` may have disabled them.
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
    """Keep the block from closing handlers, enabling loggers or raising the root above `level`."""
    known = list(_ROOT.manager.loggerDict.values())
    disabled = [log for log in known if isinstance(log, logging.Logger) and log.disabled]
    try:
        with keeping_handlers_open():
            yield
    finally:
        for logger in disabled:
            logger.disabled = True
        _ROOT.setLevel(min(_ROOT.level, level))  # Other tasks' stored logs would lose lines.


def _has_output(handlers: list[logging.Handler]) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in handlers)


def _would_lose_warning(record: logging.LogRecord, root_handlers: list[logging.Handler]) -> bool:
    """Return whether a warning or error is below the level of all root handlers with output.

    Failed attempts are warnings, which Django's `mail_admins` would drop, for example. If the App
    has given the `raftq` logger a handler, nothing counts as lost.
    """
    if record.levelno < logging.WARNING or _WORKER.handlers:
        return False
    return not _has_output([sink for sink in root_handlers if sink.level <= record.levelno])


def _ancestry(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield the loggers whose handlers receive the records of `logger`."""
    yield logger
    if logger.propagate and logger.parent is not None:
        yield from _ancestry(logger.parent)


def _spelled_out(record: logging.LogRecord) -> logging.LogRecord:
    """Return a record whose message includes its fields, which most formatters would omit."""
    event = record.getMessage()
    sentences, inline_fields, lines_below = _split(_extra_fields(record, with_ids=True))
    fields_text = "\n    ".join([f"{sentences}  {inline_fields}".rstrip(), *lines_below])
    spelled = copy.copy(record)
    spelled.msg, spelled.args = f"{event.replace('%', '%%')}%s", (fields_text,)
    vars(spelled).setdefault("event", event)
    return spelled


@contextmanager
def completing_own_records() -> Generator[None]:
    """Make raftq's own records readable and safe in a process whose logging it does not configure.

    The worker's messages get their fields. Those of `current().logger` are masked, and kept in the
    attempt's log. No handler, level or other logger changes.
    """

    def complete(record: logging.LogRecord) -> bool:
        if record.name != _TASK.name and "event" not in vars(record):
            vars(record).update(vars(_spelled_out(record)))
        if isinstance(run := current_run.get(), Context) and "_is_complete" not in vars(record):
            vars(record)["_is_complete"] = True  # Another worker in this process has a filter too.
            if run.secrets:
                _mask(record, run.secrets)
            _add_attempt(record, run)
            _keep_for_history(record, run)
        return True

    loggers = _own_loggers()
    for logger in loggers:
        logger.addFilter(complete)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeFilter(complete)


def _keep_for_history(record: logging.LogRecord, run: Context) -> None:
    if run._write_log is not None:
        with suppress(Exception):  # The handlers report that it cannot be formatted.
            run._write_log(_history_line(record, run.secrets))


def _default_handler(level: Level, style: Style, process: str) -> logging.Handler:
    """Return a handler that writes to stderr.

    The `auto` style is text on a terminal and JSON otherwise. Every line includes `process`.
    """
    is_terminal = sys.stderr.isatty()

    def stamp(_logger: object, _method: str, event: _Event) -> _Event:
        event["process"] = process
        return event

    enrichers: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.ExtraAdder(),
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        stamp,
        _mask_secrets,
    ]
    renderers: list[structlog.typing.Processor]
    if style == "json" or (style == "auto" and not is_terminal):
        renderers = [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    else:
        has_colour = is_terminal and not os.environ.get("NO_COLOR")
        renderers = [structlog.processors.format_exc_info, partial(_as_text, has_colour)]
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=enrichers,
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
    )
    stream = sys.stderr
    # Use a separate file object, which still works after a task has closed `sys.stderr`.
    if stream is sys.__stderr__ and stream is not None:
        stream = os.fdopen(
            stream.fileno(),
            "w",
            buffering=1,
            encoding=stream.encoding,
            errors=stream.errors,
            closefd=False,
        )
    handler = logging.StreamHandler(stream)
    handler.set_name(_NAME)
    handler.setFormatter(formatter)
    handler.setLevel(level.upper())
    return handler


def _enable_worker_loggers() -> None:
    """Enable raftq's loggers, which `dictConfig` and `fileConfig` disable by default."""
    for logger in _own_loggers():
        logger.disabled = False


def _own_loggers() -> list[logging.Logger]:
    return [
        logger
        for name, logger in list(logging.root.manager.loggerDict.items())
        if name.partition(".")[0] == "raftq" and isinstance(logger, logging.Logger)
    ]


def _as_text(has_colour: bool, _logger: object, _method: str, event: _Event) -> str:
    """Format the time, message and fields on one line, with any traceback below it."""

    def painted(text: str, colour: str | None) -> str:
        return f"\x1b[{colour}m{text}\x1b[0m" if has_colour and colour else text

    level, message = event.pop("level"), str(event.pop("event"))
    sentences, shown, below = _split(event)
    parts = [
        painted(time.strftime("%T" if has_colour else "%F %T"), _DIM),
        painted(f"{level:7}", _COLOURS.get(level)),
        _one_line(message) + sentences,
        painted(f" {shown}", _DIM),
    ]
    return "\n    ".join([" ".join(parts), *below])


def _split(event: _Event) -> tuple[str, str, list[str]]:
    """Return the sentences that extend the message, the other fields, and the traceback's lines."""
    name = event.pop("task_name", None)
    below = str(event.pop("exception", None) or event.pop("stack_info", "")).splitlines()
    sentences = "; ".join(str(event.pop(key)) for key in _MESSAGE_FIELDS if event.get(key))
    shown = " ".join(
        f"{key}={value}"
        for key, value in {"task_name": name, **event}.items()
        if key not in _OMITTED_FROM_TEXT and str(value) not in ("None", "[]", "{}")
    )
    return _one_line(sentences and f": {sentences}"), _one_line(shown), [*map(_one_line, below)]


def _one_line(text: str) -> str:
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _mask_secrets(_logger: object, _method: str, event: _Event) -> _Event:
    """Mask the secrets of the current task, if there is one, in all fields."""
    if isinstance(run := current_run.get(), Context) and run.secrets:
        event.update({key: run.secrets.value(event[key]) for key in event.keys() - _NEVER_MASKED})
    return event


def _extra_fields(record: logging.LogRecord, with_ids: bool = False) -> dict[str, object]:
    """Return a record's `extra`. The ids are the fields that all records of an attempt share."""
    omitted = _STANDARD_FIELDS if with_ids else _STANDARD_AND_ID_FIELDS
    return {
        key: value
        for key, value in vars(record).items()
        if key not in omitted and not key.startswith("_")
    }


def _history_line(record: logging.LogRecord, secrets: SecretMask) -> str:
    text = record.getMessage()
    for key, value in _extra_fields(record).items():
        text += f" {key}={secrets.value(value)}"
    if record.exc_info and record.exc_info[1] is not None:
        trace = record.exc_text or "".join(traceback.format_exception(record.exc_info[1]))
        text += f"\n{trace.rstrip()}"
    if record.stack_info:
        text += f"\n{record.stack_info}"
    clock = f"{time.strftime('%H:%M:%S', time.gmtime(record.created))}.{int(record.msecs):03}Z"
    return f"{clock} {record.levelname} {record.name}: {secrets.text(text)}\n"


def mask_log_records() -> None:
    """Install the masking for this process. A second call has no effect."""
    factory = logging.getLogRecordFactory()
    if not isinstance(factory, _MaskingFactory):
        logging.setLogRecordFactory(_MaskingFactory(factory))


class _MaskingFactory:
    def __init__(self, create: Callable[..., logging.LogRecord]) -> None:
        self._create = create

    def __call__(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create(*args, **kwargs)
        run = current_run.get()
        if isinstance(run, Context) and run.secrets:
            _mask(record, run.secrets)
        return record


def _mask(record: logging.LogRecord, secrets: SecretMask) -> None:
    if isinstance(record.msg, dict):  # structlog passes its event, which must remain a dict.
        record.msg = secrets.value(cast("dict[str, object]", cast(Any, record).msg))
        return
    try:
        message = record.getMessage()
    except Exception:  # The logging module would print the arguments along with this error.
        message = f"{record.msg} {record.args}"
    masked = secrets.text(message)
    if record.exc_info and record.exc_info[1] is not None:
        calls = "".join(traceback.format_exception(record.exc_info[1])).rstrip()
        if (masked_calls := secrets.text(calls)) != calls:
            # A handler would format the exception again, so it only receives the text.
            masked, record.exc_info = f"{masked}\n{masked_calls}", None
    if masked != message:
        record.msg, record.args = masked, ()


def _add_attempt(record: logging.LogRecord, run: Context) -> None:
    """Mask the `extra` fields, and add the attempt's ids for the application's formatters."""
    fields = vars(record)
    if run.secrets:
        for key, value in _extra_fields(record, with_ids=True).items():
            try:
                fields[key] = run.secrets.value(value)
            except Exception:  # Its `__str__` failed, which must not fail the caller.
                fields[key] = HIDDEN
    fields.setdefault("task_id", str(run.task_id))
    fields.setdefault("task_name", run.name)
    fields.setdefault("attempt", run.attempt)
    fields.setdefault("token", run.token)
