"""Configure a node's logging.

Logs are JSON lines with fixed keys (`ts level event node …`) unless stderr is a terminal. Payloads
and results are never logged.
"""

import json
import logging
import sys
from datetime import UTC, datetime
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any, Final

_RECORD_ATTRIBUTES: Final = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime"})


def configure_logs(level: str, style: str, node: str, file: Path | None = None) -> None:
    """Log to stderr, or to a file that is reopened after rotation. Every line includes `node`."""
    is_terminal = file is None and sys.stderr.isatty()
    as_json = style == "json" or (style == "auto" and not is_terminal)
    handler = _LogFile(file, encoding="utf-8") if file else logging.StreamHandler(sys.stderr)
    handler.setFormatter(_JsonFormatter(node) if as_json else _TextFormatter(node, is_terminal))
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(level.upper())
    # Tornado and asyncio log every misbehaving client, and PySyncObj logs cases that raftq handles.
    for noisy in ("tornado.access", "tornado.general", "asyncio", "pysyncobj"):
        logging.getLogger(noisy).setLevel(logging.ERROR)


def _fields(record: logging.LogRecord, node: str) -> dict[str, Any]:
    """Return the fixed keys of a line, and those that the caller passed as `extra`."""
    fields: dict[str, Any] = {"event": record.getMessage()}
    if record.stack_info:
        fields["stack_info"] = record.stack_info
    fields["level"] = record.levelname.lower()
    fields |= {key: value for key, value in vars(record).items() if key not in _RECORD_ATTRIBUTES}
    fields["ts"] = datetime.now(UTC).isoformat().replace("+00:00", "Z")
    fields["node"] = node
    return fields


class _JsonFormatter(logging.Formatter):
    def __init__(self, node: str) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        fields = _fields(record, self._node)
        if record.exc_info and record.exc_info[0]:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=repr)


class _TextFormatter(logging.Formatter):
    def __init__(self, node: str, has_colors: bool) -> None:
        # structlog imports rich and pygments, which would add a seventh to the time of every start.
        from structlog.dev import ConsoleRenderer, plain_traceback

        super().__init__()
        self._node = node
        self._render = ConsoleRenderer(
            colors=has_colors,
            timestamp_key="ts",
            exception_formatter=plain_traceback,  # Locals may contain secrets.
        )

    def format(self, record: logging.LogRecord) -> str:
        fields = _fields(record, self._node)
        if record.exc_info:
            fields["exc_info"] = record.exc_info
        return self._render(None, fields["level"], fields)


class _LogFile(WatchedFileHandler):
    """A log file that does not stop the node if it cannot be reopened."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:
            self.handleError(record)
