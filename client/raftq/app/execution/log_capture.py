"""Copies the log records of the current attempt to its `Run`, for the history.

A handler on the root logger would miss loggers that do not propagate, and `dictConfig` would remove
it. A record factory runs before `extra` is added and before filters redact anything. So this wraps
`Logger.callHandlers`, as Sentry's SDK does, and reads each record after the handlers have run.
"""

import logging
import time
import traceback
from contextlib import suppress
from functools import cache, wraps
from typing import Final

from raftq.app.context import Context
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization.secrets import SecretMask

_STANDARD_FIELDS: Final = frozenset(
    {*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "message", "asctime"}
)
_STANDARD_AND_ID_FIELDS: Final = _STANDARD_FIELDS.union(
    {"task_id", "task_name", "queue", "attempt", "token"}
)


@cache
def capture_attempt_logs() -> None:
    """Install the capture for this process. A second call has no effect."""
    call_handlers = logging.Logger.callHandlers

    @wraps(call_handlers)
    def call_and_capture(self: logging.Logger, record: logging.LogRecord) -> None:
        call_handlers(self, record)
        run = current_run.get()
        if isinstance(run, Context) and run._write_log is not None:
            with suppress(Exception):  # The handlers have reported that it cannot be formatted.
                run._write_log(_line(record, run.secrets))

    logging.Logger.callHandlers = call_and_capture  # type: ignore[method-assign]


def extra_fields(record: logging.LogRecord, with_ids: bool = False) -> dict[str, object]:
    """Return a record's `extra`. The ids are the fields that all records of an attempt share."""
    omitted = _STANDARD_FIELDS if with_ids else _STANDARD_AND_ID_FIELDS
    return {
        key: value
        for key, value in vars(record).items()
        if key not in omitted and not key.startswith("_")
    }


def _line(record: logging.LogRecord, secrets: SecretMask) -> str:
    text = record.getMessage()
    for key, value in extra_fields(record).items():
        text += f" {key}={secrets.value(value)}"
    if record.exc_info and record.exc_info[1] is not None:
        calls = record.exc_text or "".join(traceback.format_exception(record.exc_info[1]))
        text += f"\n{calls.rstrip()}"
    if record.stack_info:
        text += f"\n{record.stack_info}"
    at = f"{time.strftime('%H:%M:%S', time.gmtime(record.created))}.{int(record.msecs):03}Z"
    return f"{at} {record.levelname} {record.name}: {secrets.text(text)}\n"
