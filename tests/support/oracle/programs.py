"""A task program as a tree of data, which raftq and the reference interpreter both execute.

A program carries one number, its *state*, from node to node. Every outcome is mixed into the state,
and every step receives it as its argument. An effect therefore reveals the whole path before it.
"""

import zlib
from typing import Literal

from msgspec import Struct

MAX_ATTEMPTS = 3
FOREVER = 1_000
"""An outage that outlasts all attempts of the task."""
SIGNALS = ("paid", "approved")
"""These signals arrive in turn, and each one's value is its number. Nothing sends "never"."""
ENDLESS = 72_000
"""The length of a wait that outlasts the test."""


class Node(Struct, frozen=True, tag=True, omit_defaults=True, repr_omit_defaults=True):
    pass


class Policy(Node):
    """The retry options of a step. `hiccups` calls fail in addition to the step's outage."""

    max_attempts: int = 2
    hiccups: int = 0
    fails_on_error: bool = False


class Step(Node):
    """A step that fails until the task has failed `outage` times, or has acted on the failure.

    With the last two errors, the function hangs until its own time limit or `asyncio.timeout` ends
    it.
    """

    outage: int = 0
    error: Literal["Declined", "Down", "OSError", "StepTimeout", "TimeoutError"] = "Declined"
    policy: Policy | None = None

    @property
    def hangs(self):
        return self.error in ("StepTimeout", "TimeoutError")


class Nested(Node):
    """A step whose function runs further steps."""

    body: "Block"


class RetryLoop(Node):
    """A handwritten loop that calls one step up to `tries` times. The first `failures` fail."""

    tries: int = 2
    failures: int = 1
    sleeps: bool = False


class Invalid(Node):
    """A step, and then a call that raftq rejects with `InvalidStep`."""

    reason: Literal["repeated name", "too many signals", "unstorable value", "large value"]

    @property
    def has_effect(self):
        return self.reason in ("unstorable value", "large value")


class Sleep(Node):
    """A sleep of `length` units of time.

    If it `loses`, another branch must cancel it before it ends. If it `wins`, none may do so.
    """

    length: float = 1
    loses: bool = False
    wins: bool = False


class Wait(Node):
    """A wait for signals, which times out if none of them is in `SIGNALS`; see also `Sleep`."""

    signals: tuple[str, ...] = ("paid",)
    is_named: bool = False
    length: float = 1
    loses: bool = False


class Echo(Node):
    """A step sends its own task one signal for each value. The task receives each of them, and one
    more wait times out. It catches the error for a string, which is malformed."""

    values: tuple[int | str, ...] = (1,)


class Malformed(Node):
    """A step sends its own task a malformed signal, and perhaps a correct one. One wait follows."""

    is_corrected: bool = True


class SoftDeadline(Node):
    """`asyncio.wait` times out after `prompt` steps have ended, and leaves the step `late` running.

    The order of `done` enters the state. `then` follows at once, and the task then awaits `late`.
    """

    prompt: int = 1
    late: Step = Step()
    then: Step | Sleep | Wait = Step()


Child = Literal["succeeds", "fails", "never runs"]


class Spawn(Node):
    """Spawns children, runs `between`, and joins them. A taken unique key rejects the spawn."""

    children: tuple[Child, ...] = ("succeeds",)
    is_unordered: bool = False
    between: "Block" = ()
    is_key_taken: bool = False


class First(Node):
    """Spawns children, and waits for the first signal or child with `run.first`."""

    signals: tuple[str, ...] = ("paid",)
    children: tuple[Child, ...] = ()


class If(Node):
    """Branches on whether the state is even."""

    then: "Block"
    otherwise: "Block" = ()


class Loop(Node):
    body: "Block"
    count: int = 2


class Try(Node):
    """`try` and `except`. The handler reads the exception's attributes, and ends with `ending`."""

    body: "Block"
    handler: "Block" = ()
    catches: Literal["Exception", "ServiceError", "Declined", "CancelRequested"] = "Exception"
    ending: Literal[
        "continue",
        "raise",
        "raise other",
        "raise other from",
        "raise other in helper",
        "KeyError",
        "RetryLater",
        "DoNotRetry",
    ] = "continue"


class Finally(Node):
    body: "Block"
    cleanup: "Block"


class Concurrent(Node):
    """Concurrent branches. With `uses_order`, the order in which they end enters the state.

    With `as_completed`, a semaphore holds one branch back. With `background`, the last branch runs
    in the calling coroutine, which then cancels the others.
    """

    branches: tuple["Block", ...]
    kind: Literal[
        "gather", "return_exceptions", "TaskGroup", "race", "as_completed", "background"
    ] = "gather"
    uses_order: bool = False


Leaf = Step | RetryLoop | Sleep | Wait | First | Invalid | Echo | Malformed | SoftDeadline
Block = tuple[Leaf | Nested | Spawn | If | Loop | Try | Finally | Concurrent, ...]


class Program(Node):
    """A task. `seed` determines the latency of each step and request.

    The body runs `rounds` times with `run.again`, and each round starts with the previous state.
    A graceful cancellation is requested at the occasion with the number `cancel_at`. An occasion
    is an effect, or a time at which the task is idle. The task starts with the `mistake` for which
    testing mode logs the warning of that name.
    """

    body: Block
    is_async: bool = False
    is_strict: bool = False
    has_early_signals: bool = False
    seed: int = 0
    emits: bool = False
    rounds: int = 1
    cancel_at: int | None = None
    has_codecs: bool = False
    mistake: Literal["step_changed_argument", "enqueue_outside_step"] | None = None


def mix(*parts):
    """Return a number that depends on all parts, and is the same in every process."""
    return zlib.crc32(repr(parts).encode()) >> 8


def handler_path(path, error_text):
    """Name a handler's steps after the error, so that a retry's other error has its own steps."""
    return f"{path}.except{mix(error_text) % 10_000}"


def step_name(label):
    """Return the name of a label's step. The tries of a `RetryLoop` share one name."""
    return label.partition("@")[0]
