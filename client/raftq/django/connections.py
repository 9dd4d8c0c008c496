"""Closes stale database connections around an attempt, in every thread that it uses for the ORM.

The async ORM runs its queries through asgiref, by default on one thread for the whole process.
Closing that thread's connection would interrupt the other attempts, for example in the middle of
`aiterator`. So each attempt borrows a thread of its own, like a request under ASGI. The threads are
reused, so that `CONN_MAX_AGE` applies to them as it does to the threads of `def` tasks.

In testing mode these threads use the connections of a `TestCase`, whose rows are never committed.
"""

import threading
from collections import deque
from collections.abc import Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from asgiref.sync import ThreadSensitiveContext
from django.apps import apps
from django.core.cache import caches
from django.db import close_old_connections, connections
from django.db.backends.signals import connection_created

from raftq.app.durable.drivers.step_calls import step_thread_scope
from raftq.app.errors.frozen import contextmanager
from raftq.client.transport.forks import after_fork
from raftq.common.asyncio_internals import running_loop
from raftq.django.django_internals import is_from_test_case, open_caches, orm_context, orm_threads

_idle: Final[deque[ThreadSensitiveContext]] = deque()
"""Each context stands for one thread, which asgiref starts on first use. There are at most as many
as there were concurrent attempts."""
after_fork(_idle.clear)
_thread_caches: Final = threading.local()
"""The cache `clients` that earlier attempts have created in this thread, and their `owner`."""
_opened: Final = WeakValueDictionary[int, Any](
    {id(each): each for each in connections.all(initialized_only=True)} if apps.ready else {}
)
"""The connections of all threads. Django shows a thread or a coroutine only its own."""


def _remember(connection: Any, **_: object) -> None:
    _opened[id(connection)] = connection


connection_created.connect(_remember)


def connections_of_test_case() -> list[Any]:
    """Return the connections that a `TestCase` has in a transaction, in whichever thread."""
    return [
        connection
        for reference in _opened.valuerefs()
        if (connection := reference()) is not None
        and any(map(is_from_test_case, connection.atomic_blocks))
    ]


@contextmanager
def fresh_connections(is_testing: bool) -> Generator[None]:
    """Close stale connections before and after the block, without blocking an event loop."""
    scope = partial(_borrowed, connections_of_test_case()) if is_testing else _fresh_in_this_thread
    token = step_thread_scope.set(scope)
    try:
        # Django opens no connections on an event loop.
        own_scope = nullcontext() if running_loop() is not None else scope()
        with own_scope, _own_orm_thread(scope(), is_testing), _reused_caches():
            yield
    finally:
        step_thread_scope.reset(token)


@contextmanager
def _borrowed(shared: Sequence[Any]) -> Generator[None]:
    """Use a test's connections in this thread, and close only those that the block opens."""
    with ExitStack() as stack:
        for connection in shared:
            stack.callback(connections.__setitem__, connection.alias, connections[connection.alias])
            connections[connection.alias] = connection
            connection.inc_thread_sharing()
            stack.callback(connection.dec_thread_sharing)
        for connection in connections.all():
            if connection.connection is None:  # Left open, it would block dropping the database.
                stack.callback(connection.close)
        yield


@contextmanager
def _fresh_in_this_thread() -> Generator[None]:
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


@contextmanager
def _reused_caches() -> Generator[None]:
    """Pass a thread's cache clients from one attempt to the next.

    Django keeps them in a context variable, so each attempt would otherwise connect again.
    """
    if running_loop() is not None:  # On an event loop, the attempts of one thread overlap.
        yield
        return
    registry = open_caches()
    if getattr(_thread_caches, "owner", None) is registry:  # `override_settings` replaces it.
        for alias, client in _thread_caches.clients.items():
            if not hasattr(registry, alias):  # The registry has an attribute per open client.
                caches[alias] = client
    try:
        yield
    finally:
        _thread_caches.owner = registry
        _thread_caches.clients = {x: getattr(registry, x) for x in caches if hasattr(registry, x)}


@contextmanager
def _own_orm_thread(scope: AbstractContextManager[None], is_testing: bool) -> Generator[None]:
    """Lend the block a thread for the async ORM, and keep `scope` open in that thread."""
    try:
        context = _idle.pop()
    except IndexError:
        context = ThreadSensitiveContext()
    stack = ExitStack()
    if is_testing and context not in orm_threads:
        orm_threads[context] = ThreadPoolExecutor(max_workers=1)
    if thread := orm_threads.get(context):
        thread.submit(stack.enter_context, scope)
    else:
        stack.callback(close_old_connections)
    token = orm_context.set(context)
    try:
        yield
    finally:
        orm_context.reset(token)
        if thread := orm_threads.get(context):
            # The query of an interrupted attempt may still be running, and must not delay another.
            thread.submit(stack.close).add_done_callback(lambda _: _idle.append(context))
        else:
            _idle.append(context)
