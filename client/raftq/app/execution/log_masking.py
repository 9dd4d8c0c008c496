"""Masks the secret arguments of the current attempt in log records.

The masking happens when a record is created, so it also covers the handlers that an application
configures, such as those in Django's `LOGGING`.
"""

import logging
import traceback
from collections.abc import Callable
from typing import Any, cast

from raftq.app.context import Context
from raftq.app.jobs.run_control import current_run
from raftq.app.serialization.secrets import SecretMask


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
