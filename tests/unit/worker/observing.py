"""Helpers that observe a worker's log and signal handlers, and control its clock."""

import asyncio
from functools import partial
from types import SimpleNamespace

from tests.support import asyncs


def logged(caplog, event, field):
    """Return one field of each log record of an event."""
    return [getattr(record, field) for record in caplog.records if record.msg == event]


def signal_handlers():
    """Collect the running loop's signal handlers in a dict, instead of installing them."""
    handlers, loop = {}, asyncio.get_running_loop()
    loop.add_signal_handler = lambda number, *call: handlers.update({number: partial(*call)})
    loop.remove_signal_handler = handlers.pop
    return handlers


def manual_clock(monkeypatch, module):
    """Give a module a clock that only moves when the test changes `seconds`."""
    clock = SimpleNamespace(seconds=1_000.0, monotonic=lambda: clock.seconds)
    monkeypatch.setattr(module, "time", clock)
    return clock


def allow_long_virtual_time(monkeypatch):
    monkeypatch.setattr(asyncs, "TEST_SECONDS", 1_000)
