"""The threads in which steps run plain functions with a timeout, or under `astep`.

Each call gets a thread at once: an idle one, or else a new one. The threads are daemons, so a
function that hangs does not keep the process from exiting.
"""

import threading
from collections import deque
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Final, TypeAlias

from raftq.client.transport.forks import after_fork

_IDLE_SECONDS: Final = 30.0
"""How long a thread waits for another call before it exits."""
_Work: TypeAlias = Callable[[], Callable[[], None] | None]
"""Runs in a thread. If it returns a callback, the thread calls that after rejoining the pool."""
_idle_inboxes: Final[deque[SimpleQueue[_Work]]] = deque()
"""The inboxes of the idle threads. The newest is used first, so that surplus threads expire."""
after_fork(_idle_inboxes.clear)


def submit(work: _Work) -> None:
    """Run work in an idle thread, or else in a new one."""
    try:
        inbox = _idle_inboxes.pop()
    except IndexError:
        inbox = SimpleQueue[_Work]()
        threading.Thread(target=_serve, args=[inbox], name="raftq-step", daemon=True).start()
    inbox.put(work)


def _serve(inbox: SimpleQueue[_Work]) -> None:
    """Run the work from a thread's inbox, until the thread has been idle for too long."""
    while True:
        try:
            # The work is called without being named, so that an idle thread does not keep it alive.
            notify = inbox.get(timeout=_IDLE_SECONDS)()
        except Empty:
            if _try_to_leave_pool(inbox):
                return
        else:
            _idle_inboxes.append(inbox)
            if notify is not None:
                notify()
            del notify  # It may refer to large values, and the thread may be idle for long.


def _try_to_leave_pool(inbox: SimpleQueue[_Work]) -> bool:
    """Remove an idle thread's inbox from the pool, and return whether the thread may exit."""
    try:
        _idle_inboxes.remove(inbox)
    except ValueError:
        return False  # `submit` has just taken this inbox, and is about to put work into it.
    return True
