"""Adapter that patches `logging` in the processes of `raftq worker`. `logs.py` has the rules.

`logging` has no hook for a change of configuration, and none that sees every finished record. A
handler on the root logger would miss loggers that do not propagate, and `dictConfig` would remove
it. A record factory runs before `extra` is added and before filters redact anything. So this wraps
the three configuration functions and, as Sentry's SDK does, `Logger.callHandlers`.
"""

import inspect
import logging
import logging.config
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from typing import Any, Final, TypeAlias

CallHandlers: TypeAlias = Callable[[logging.Logger, logging.LogRecord], None]
_KEEP_LOGGERS: Final[Mapping[str, Any]] = {"disable_existing_loggers": False}


def wrap_call_handlers(
    route: Callable[[logging.Logger, logging.LogRecord, CallHandlers], None],
) -> None:
    """Pass every record to `route`, together with the function that would have handled it."""
    original = logging.Logger.callHandlers

    @wraps(original)
    def call_handlers(self: logging.Logger, record: logging.LogRecord) -> None:
        route(self, record, original)

    logging.Logger.callHandlers = call_handlers  # type: ignore[method-assign]


def wrap_configuration(configuring: Callable[[], AbstractContextManager[bool]]) -> None:
    """Patch `basicConfig`, `dictConfig` and `fileConfig` to run inside `configuring`.

    `configuring` yields True in a task's attempt, which must not disable loggers or close handlers.
    """
    basic_config = logging.basicConfig
    dict_config = logging.config.dictConfig
    file_config = logging.config.fileConfig

    @wraps(basic_config)
    def configure_basic(**options: Any) -> None:
        frame = inspect.currentframe()
        if frame and frame.f_back and frame.f_back.f_globals.get("__name__") == "logging":
            return  # Ignore the implicit call from `logging.info` when the root has no handlers.
        if logging.root.handlers and not options.get("force"):
            return  # It would have no effect.
        with configuring() as is_attempt:
            if is_attempt:
                logging.root.handlers = []  # Detach the handlers, or `force` would close them.
            basic_config(**options)

    @wraps(dict_config)
    def configure_from_dict(config: Mapping[str, Any]) -> None:
        with configuring() as is_attempt:
            dict_config({**config, **(_KEEP_LOGGERS if is_attempt else {})})

    @wraps(file_config)
    def configure_from_file(*args: Any, **kwargs: Any) -> None:
        arguments = inspect.signature(file_config).bind(*args, **kwargs).arguments
        with configuring() as is_attempt:
            file_config(**{**arguments, **(_KEEP_LOGGERS if is_attempt else {})})

    logging.basicConfig = configure_basic
    logging.config.dictConfig = configure_from_dict
    logging.config.fileConfig = configure_from_file


@contextmanager
def keeping_handlers_open() -> Generator[None]:
    """Hide the existing handlers from a configuration call, which would close and unregister them.

    Some would never write again, and none would be flushed at exit. No public function lists the
    handlers that are not attached to a logger, such as those of a `QueueListener`.
    """
    registry: list[object] = vars(logging)["_handlerList"]
    registered = registry[:]
    registry.clear()
    try:
        yield
    finally:
        registry[:0] = registered
