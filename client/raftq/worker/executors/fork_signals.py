"""Restores the default signal handling in processes that tasks fork."""

import os
import signal
import threading
from collections.abc import Iterable

_handlers: dict[int, object] = {}
"""The worker's handler for each signal. A task may have replaced it since."""
_masks = threading.local()
"""The signal mask that each forking thread had before the fork."""


def reset_handlers_on_fork(signals: Iterable[int]) -> None:
    """Keep forked processes from inheriting the current handlers of these signals.

    With the worker's handlers, a helper that a task terminates would not exit, and could stop the
    worker instead. Signals are blocked for the duration of a fork.
    """
    if not _handlers:
        os.register_at_fork(
            before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_handlers
        )
    _handlers.update((number, signal.getsignal(number)) for number in signals)


def _block_signals() -> None:
    _masks.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _handlers)


def _restore_mask() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _masks.mask)


def _reset_handlers() -> None:
    signal.set_wakeup_fd(-1)  # The other end of the event loop's wake-up socket is in the parent.
    for number, handler in _handlers.items():
        if signal.getsignal(number) is handler:
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    _handlers.clear()
    _restore_mask()
