"""A forked child that starts its job only after something in the parent has completed."""

import os
from collections.abc import Callable, Collection
from contextlib import suppress

from raftq.consensus.background.forked_child import ForkedChild

Precondition = Callable[[Callable[[], None]], None]
"""Starts some work, and calls its argument when the job may start."""


class DelayedChild(ForkedChild):
    """The child still sees the state as of `start`."""

    def __init__(self, precondition: Precondition) -> None:
        super().__init__()
        self._precondition = precondition

    def start(self, job: Callable[[], None], keep: Collection[int] = ()) -> None:
        reader, writer = os.pipe()

        def wait_and_run() -> None:
            if not os.read(reader, 1):
                os._exit(1)  # A dying parent closes the pipe before this process is killed.
            job()

        def release() -> None:
            with suppress(BrokenPipeError):  # The child was stopped in the meantime.
                os.write(writer, b"\0")
            os.close(writer)

        try:
            super().start(wait_and_run, [*keep, reader])
        except BaseException:
            os.close(writer)
            raise
        finally:
            os.close(reader)
        self._precondition(release)
