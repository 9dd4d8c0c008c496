"""Support for gevent and eventlet, where a client's thread is a greenlet.

asyncio tracks one running loop per OS thread. A second client could therefore not start, and Django
would treat the whole program as a coroutine. This module makes a client's loop the running loop
only while the client's greenlet is active. The same holds for the hooks of async generators, with
which one client's loop would otherwise close the connections of another.
"""

import asyncio
import sys
import weakref
from typing import Any

from raftq.client.transport.forks import after_fork


def is_patched_by_gevent(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def green_threads_problem() -> str | None:
    """Return why a worker cannot start threads for tasks, if a monkey patch prevents that."""
    eventlet = sys.modules.get("eventlet.patcher")
    if is_patched_by_gevent("threading"):
        library = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return None
    return (
        f"{library}'s monkey patch has replaced threads with greenlets, but a worker needs real "
        "threads: apply the patch in a module that the worker does not import, such as wsgi.py, "
        "or inside a task with execution='process'"
    )


def keep_loop_to_this_greenlet() -> None:
    """Call this just before running a loop. It does nothing in an OS thread."""
    greenlet: Any = sys.modules.get("greenlet")
    # Another thread may still be importing the module.
    if hasattr(greenlet, "getcurrent") and greenlet.getcurrent().parent is not None:
        if not isinstance(greenlet.gettrace(), _Switches):
            greenlet.settrace(_Switches(greenlet.gettrace()))
        greenlet.gettrace().loops[greenlet.getcurrent()] = _loop_state()
        asyncio._set_running_loop(None)


def _loop_state() -> tuple[Any, Any]:
    return asyncio._get_running_loop(), sys.get_asyncgen_hooks()


class _Switches:
    def __init__(self, other: Any) -> None:
        self._other = other
        self.loops = weakref.WeakKeyDictionary[Any, tuple[Any, Any]]()
        """For each client greenlet: its own loop while suspended, and the displaced loop while
        active."""

    def __call__(self, event: str, origin_and_target: tuple[Any, Any]) -> None:
        for each in origin_and_target:
            if each in self.loops:
                (loop, hooks), self.loops[each] = self.loops[each], _loop_state()
                asyncio._set_running_loop(loop)
                sys.set_asyncgen_hooks(*hooks)
        if self._other is not None:
            self._other(event, origin_and_target)


def _suspend_inherited_loops() -> None:
    """Unlike a thread, a greenlet survives a fork, and would read the replies to its parent."""
    greenlet: Any = sys.modules.get("greenlet")
    switches = hasattr(greenlet, "gettrace") and greenlet.gettrace()
    if isinstance(switches, _Switches):
        for each, (loop, _) in switches.loops.items():
            if loop is not None and each is not greenlet.getcurrent():
                _inherited.append(each)
                # A loop calls this after each poll, before it runs any callback.
                loop._process_events = _suspend_forever


def _suspend_forever(_events: object) -> None:
    while True:
        sys.modules["greenlet"].getcurrent().parent.switch()


_inherited: list[Any] = []
"""Collecting one of these greenlets would run its cleanup on the parent's connections."""
after_fork(_suspend_inherited_loops)
