"""The progress bar of a bulk action."""

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from raftq.cli import output

_BAR_WIDTH: Final = 20
_TASKS_WITHOUT_BAR: Final = 1_000


class ProgressBar:
    """A bar on stderr, which appears only on a terminal and for many tasks."""

    def __init__(self, total: int, done: str, quiet_max: int = _TASKS_WITHOUT_BAR) -> None:
        self._total = total
        self._done = done
        self._quiet_max = quiet_max

    def show(self, count: int) -> None:
        if count < self._total:
            bar = "#" * (_BAR_WIDTH * count // self._total)
            self._replace(f"[{bar:<{_BAR_WIDTH}}] {count:,} of {self._total:,} {self._done}")

    def clear(self) -> None:
        self._replace("")

    def _replace(self, text: str) -> None:
        if sys.stderr.isatty() and self._total > self._quiet_max:
            print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


@contextmanager
def progress(
    total: int, done: str, quiet_max: int = _TASKS_WITHOUT_BAR
) -> Generator[Callable[[int], None]]:
    """Yield a callback that takes the number of tasks changed so far.

    `done` is the past participle to display, such as "cancelled". If the block is interrupted, a
    message reports how far it got.
    """
    changed = 0
    bar = ProgressBar(total, done, quiet_max)

    def update(tasks: int) -> None:
        nonlocal changed
        changed = tasks
        bar.show(tasks)

    try:
        yield update
    except BaseException:
        bar.clear()
        if changed:
            left = max(total - changed, 0)
            output.notify(f"at least {output.counted(changed, 'task')} {done}, about {left:,} left")
        raise
    bar.clear()
