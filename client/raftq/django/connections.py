"""Closes stale database connections around an attempt, in every thread that it uses for the ORM.

The async ORM runs its queries through asgiref, by default on one thread for the whole process.
Closing that thread's connection would interrupt the other attempts, for example in the middle of
`aiterator`. So each attempt borrows a thread of its own, like a request under ASGI. The threads are
reused, so that `CONN_MAX_AGE` applies to them as it does to the threads of `def` tasks.
"""

import os
import threading
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Final, cast

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.core.cache import caches
from django.db import close_old_connections

from raftq.app.durable.step_threads import step_thread_scope
from raftq.client.loop_thread import is_loop_running

_idle: Final[deque[ThreadSensitiveContext]] = deque()
"""Each context stands for one thread, which asgiref starts on first use. There are at most as many
as there were concurrent attempts."""
os.register_at_fork(after_in_child=_idle.clear)
_thread_caches: Final = threading.local()
"""The cache `clients` that earlier attempts have created in this thread, and their `owner`."""


@contextmanager
def fresh_connections() -> Generator[None]:
    """Close stale connections before and after the block, without blocking an event loop."""
    token = step_thread_scope.set(_fresh_in_this_thread)
    try:
        with _fresh_in_this_thread(), _own_orm_thread(), _reused_caches():
            yield
    finally:
        step_thread_scope.reset(token)


@contextmanager
def _fresh_in_this_thread() -> Generator[None]:
    _close_in_this_thread()
    try:
        yield
    finally:
        _close_in_this_thread()


def _close_in_this_thread() -> None:
    if not is_loop_running():  # Django opens no connections on an event loop.
        close_old_connections()


@contextmanager
def _reused_caches() -> Generator[None]:
    """Pass a thread's cache clients from one attempt to the next.

    Django keeps them in a context variable, so each attempt would otherwise connect again.
    """
    if is_loop_running():
        yield
        return
    # No public method returns the aliases that are in use. `override_settings` replaces this.
    current = cast("Any", caches)._connections
    if getattr(_thread_caches, "owner", None) is current:
        for alias, client in _thread_caches.clients.items():
            if not hasattr(current, alias):
                caches[alias] = client
    try:
        yield
    finally:
        _thread_caches.owner = current
        _thread_caches.clients = {x: getattr(current, x) for x in caches if hasattr(current, x)}


@contextmanager
def _own_orm_thread() -> Generator[None]:
    # `async with ThreadSensitiveContext()` does the same, but a hook cannot await.
    try:
        context = _idle.pop()
    except IndexError:
        context = ThreadSensitiveContext()
    if thread := SyncToAsync.context_to_thread_executor.get(context):
        thread.submit(close_old_connections)
    token = SyncToAsync.thread_sensitive_context.set(context)
    try:
        yield
    finally:
        SyncToAsync.thread_sensitive_context.reset(token)
        if thread := SyncToAsync.context_to_thread_executor.get(context):
            # The query of an interrupted attempt may still be running, and must not delay another.
            thread.submit(close_old_connections).add_done_callback(lambda _: _idle.append(context))
        else:
            _idle.append(context)
