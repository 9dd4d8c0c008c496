"""Configure logging, with structlog rendering the standard library's records.

Logs are JSON lines with fixed keys (`ts level event node …`) unless stderr is a terminal. Payloads
and results are never logged.
"""

import logging
import sys
from collections.abc import MutableMapping
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any

import structlog


def configure_logs(level: str, style: str, node: str, file: Path | None = None) -> None:
    """Log to stderr, or to a file that is reopened after rotation. Every line includes `node`."""
    is_terminal = file is None and sys.stderr.isatty()
    as_json = style == "json" or (style == "auto" and not is_terminal)

    def stamp(
        _logger: object, _method: str, event: MutableMapping[str, Any]
    ) -> MutableMapping[str, Any]:
        event["node"] = node
        return event

    shared: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.ExtraAdder(),
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        stamp,
    ]
    renderers: list[structlog.typing.Processor] = (
        [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
        if as_json
        else [
            structlog.dev.ConsoleRenderer(
                colors=is_terminal,
                timestamp_key="ts",
                exception_formatter=structlog.dev.plain_traceback,  # Locals may contain secrets.
            )
        ]
    )
    handler = _LogFile(file, encoding="utf-8") if file else logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
        )
    )
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(level.upper())
    # Tornado and asyncio log every misbehaving client, and PySyncObj logs cases that raftq handles.
    for noisy in ("tornado.access", "tornado.general", "asyncio", "pysyncobj"):
        logging.getLogger(noisy).setLevel(logging.ERROR)


class _LogFile(WatchedFileHandler):
    """A log file that does not stop the node if it cannot be reopened."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:
            self.handleError(record)
