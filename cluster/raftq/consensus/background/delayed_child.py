"""A forked child that starts its job only after something in the parent has completed."""

import os
from collections.abc import Callable, Collection

from raftq.consensus.background.forked_child import ForkedChild

Precondition = Callable[[Callable[[], None]], None]
"""Starts some work, and calls its argument when that has finished or failed."""


class DelayedChild(ForkedChild):
    """The child still sees the state as of `start`."""

    def __init__(self, precondition: Precondition) -> None:
        super().__init__()
        self._precondition = precondition

    def start(self, job: Callable[[], None], keep: Collection[int] = ()) -> None:
        reader, writer = os.pipe()

        def wait_and_run() -> None:
            os.read(reader, 1)  # This returns when the parent closes its end.
            job()

        try:
            super().start(wait_and_run, [*keep, reader])
        except BaseException:
            os.close(writer)
            raise
        finally:
            os.close(reader)
        self._precondition(lambda: os.close(writer))
