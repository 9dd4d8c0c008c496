"""Re-enters code between any two bytecodes, as signal handlers and `__del__` methods can."""

import faulthandler
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

_SECONDS = 60.0


def enter_again(
    call: Callable[[], object], within: Callable[[], object], modules: tuple[str, ...]
) -> int:
    """Run `call` repeatedly, each time interrupting it with `within` at the next bytecode.

    Only bytecodes in `modules` count. Return their number; raise AssertionError on a deadlock.
    """
    count, problems = 0, list[BaseException]()

    def all_of_them() -> None:
        nonlocal count
        try:
            while _interrupted(call, within, modules, count):
                count += 1
        except BaseException as problem:
            problems.append(problem)

    thread = threading.Thread(target=all_of_them, daemon=True)
    thread.start()
    thread.join(_SECONDS)
    if thread.is_alive():
        faulthandler.dump_traceback(sys.__stderr__)
    assert not thread.is_alive(), f"entered again before bytecode {count}, it waits for ever"
    for problem in problems:
        raise problem
    return count


def _interrupted(
    call: Callable[[], object], within: Callable[[], object], modules: tuple[str, ...], at: int
) -> bool:
    """Run a call with an interruption before the given bytecode; return False if it has fewer."""
    passed = 0

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal passed
        if frame.f_globals.get("__name__") not in modules:
            return None
        frame.f_trace_opcodes = True
        if event == "opcode":
            passed += 1
            if passed == at + 1:
                within()
        return trace

    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(None)
    return passed > at
