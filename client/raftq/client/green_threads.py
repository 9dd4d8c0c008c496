"""Under gevent or eventlet, the thread of a client is a greenlet in the thread of all others.

asyncio knows one running loop for each real thread. So a second client could not start, and Django
would take the whole program for a coroutine; here the loop runs only while its greenlet does.
"""

import asyncio
import sys
import weakref
from typing import Any


def keep_loop_to_this_greenlet() -> None:
    """Call it where a loop is about to run; in a real thread it does nothing."""
    greenlet: Any = sys.modules.get("greenlet")
    if greenlet is not None and greenlet.getcurrent().parent is not None:
        if not isinstance(greenlet.gettrace(), _Switches):
            greenlet.settrace(_Switches(greenlet.gettrace()))
        greenlet.gettrace().loops[greenlet.getcurrent()] = asyncio._get_running_loop()
        asyncio._set_running_loop(None)


class _Switches:
    def __init__(self, other: Any) -> None:
        self._other = other
        self.loops = weakref.WeakKeyDictionary[Any, asyncio.AbstractEventLoop | None]()
        """Of a client's greenlet: its loop while it rests, and that of others while it runs."""

    def __call__(self, event: str, origin_and_target: tuple[Any, Any]) -> None:
        for each in origin_and_target:
            if each in self.loops:
                loop, self.loops[each] = self.loops[each], asyncio._get_running_loop()
                asyncio._set_running_loop(loop)
        if self._other is not None:
            self._other(event, origin_and_target)
