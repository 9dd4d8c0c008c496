"""Hypothesis strategies for programs.

A program is drawn from a budget of nodes, so that most programs are small and none is rejected.
The first choice of each list is the simplest, because Hypothesis shrinks towards it.
"""

import itertools
from functools import lru_cache
from typing import Literal, NamedTuple

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.oracle import programs as p

NODES_MAX = 12
BATCH_SIZE = 200
_DEPTH_MAX = 3
Dialect = Literal["current", "released", "compatible"]
"""`released` uses only the API of 8a254926. `compatible` also has only one possible outcome, and
avoids the cases in which 8a254926 is wrong."""


LISTENER = p.Wait(("never",), is_named=True, length=p.ENDLESS, loses=True)


def time_out(length):
    """Return a wait for a signal whose timeout is caught."""
    return p.Try((p.Wait(("never",), is_named=True, length=length),))


class _Place(NamedTuple):
    depth: int = 0
    is_guarded: bool = False
    """Whether a handler, a cleanup or another branch can observe a failure here."""
    is_concurrent: bool = False


@lru_cache(maxsize=None, typed=True)
def _one_of(*choices):
    return st.sampled_from(choices)


@st.composite
def programs(draw, dialect: Dialect = "current"):
    is_async = draw(_one_of(False, True, True))
    is_strict = dialect == "current" and draw(st.booleans())
    cancel_at = draw(_one_of(*[None] * 9, 0, 1, 1, 2)) if dialect == "current" else None
    rounds = draw(_one_of(*[1] * 9, 2, 2, 3)) if dialect == "current" else 1
    nodes = NODES_MAX // rounds**2
    builder = _Builder(draw, dialect, is_async, is_strict, nodes, cancel_at is not None)
    body = builder.block(_Place(), 1, 4)
    program = p.Program(body, is_async, is_strict, draw(st.booleans()), draw(st.integers(0, 255)))
    if dialect != "current":
        return program
    return replace(
        program,
        emits=draw(st.booleans()),
        rounds=rounds,
        cancel_at=cancel_at,
        has_codecs=draw(_one_of(*[False] * 7, True)),
        mistake=draw(_one_of(*[None] * 30, "step_changed_argument", "enqueue_outside_step")),
    )


def search(check, dialect, random_seed, count):
    """Call `check` on `count` programs. If it raises, raise its error for the simplest program."""

    @seed(random_seed)
    @settings(
        max_examples=count,
        database=None,
        deadline=None,
        derandomize=False,
        phases=[Phase.generate, Phase.shrink],
        print_blob=False,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    @given(programs(dialect))
    def run(program):
        check(program)

    run()


def distinct_programs(dialect, random_seed):
    """Yield programs without end or repetition, each with the seed of the batch that has it."""
    seen = set()
    for batch_seed in itertools.count(random_seed * 1_000_000):
        search((batch := []).append, dialect, batch_seed, BATCH_SIZE)
        for program in batch:
            if (shape := repr(replace(program, seed=0))) not in seen:
                seen.add(shape)
                yield program, batch_seed


def sample(dialect, random_seed, count):
    return [x for x, _ in itertools.islice(distinct_programs(dialect, random_seed), count)]


class _Builder:
    def __init__(self, draw, dialect, is_async, is_strict, nodes, is_cancelled):
        self._draw = draw
        self._is_cancelled = is_cancelled
        self._is_current = dialect == "current"
        self._is_compatible = dialect == "compatible"
        self._is_async = is_async
        self._is_strict = is_strict
        self._nodes_left = nodes

    def _pick(self, *choices):
        return self._draw(_one_of(*choices))

    def block(self, place, least=1, most=2):
        size = self._pick(*range(least, most + 1))
        return tuple(self._node(place) for at in range(size) if at < least or self._nodes_left > 0)

    def _node(self, place):
        self._nodes_left -= 1
        kinds = ["step"] * 5 + ["sleep", "wait", "wait", "spawn"]
        kinds += ["nested"] + ["retry_loop"] * (not self._is_compatible)
        kinds += ["first", "idiom", "idiom"] * self._is_current
        if place.depth < _DEPTH_MAX and self._nodes_left > 0:
            kinds += ["try"] * (3 if place.depth else 7) + ["finally", "finally", "if", "loop"]
            kinds += ["concurrent"] * (3 if place.depth else 10) * self._is_async
        return getattr(self, f"_{self._pick(*kinds)}")(place._replace(depth=place.depth + 1))

    def _outage(self, place):
        if self._is_compatible and place.is_guarded:
            return 0
        if place.is_guarded:
            return self._pick(0, 0, 0, p.FOREVER, p.FOREVER, 1)
        return self._pick(0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, p.FOREVER)

    def _step(self, place):
        outage = self._outage(place)
        errors = ["Declined", "Declined", "Down", "OSError"]
        errors += ["StepTimeout"] * self._is_current + ["TimeoutError"] * self._is_async
        error = self._pick(*errors)
        if not self._is_current or self._pick(True, True, True, False):
            return p.Step(outage, error)
        max_attempts = self._pick(2, 3, 1)
        if error == "TimeoutError":  # Every replay would restart the timer around the backoffs.
            error = "Down"
        if outage or error == "StepTimeout":
            return p.Step(outage, error, p.Policy(max_attempts, 0, self._pick(False, False, True)))
        return p.Step(outage, error, p.Policy(max_attempts, self._pick(*range(max_attempts))))

    def _nested(self, place):
        def inner():
            if not self._is_compatible and self._pick(False, False, True):
                return p.Try((p.Step(p.FOREVER),), self._pick((), (p.Step(),)))
            return p.Step(self._outage(place))

        return p.Nested(tuple(inner() for _ in range(self._pick(1, 2))))

    def _retry_loop(self, _place):
        tries = self._pick(2, 3)
        return p.RetryLoop(tries, self._pick(1, 1, 2, tries), self._pick(False, True))

    def _sleep(self, _place):
        return p.Sleep()

    def _signals(self, place):
        arriving = [("paid",), ("paid",), ("approved", "paid"), ("approved", "never")]
        return self._pick(*arriving, *[("never",)] * (place.is_guarded or place.depth > 1))

    def _wait(self, place):
        if self._is_compatible and place.is_concurrent:
            return p.Sleep()
        return p.Wait(self._signals(place), self._pick(False, False, True))

    def _children(self, place, *counts):
        may_fail = place.is_guarded and not (self._is_compatible and place.is_concurrent)
        kinds = ["succeeds"] * (4 if may_fail else 1) + ["fails", "never runs"] * may_fail
        return tuple(self._pick(*kinds) for _ in range(self._pick(*counts)))

    def _spawn(self, place):
        is_odd = not self._is_compatible
        return p.Spawn(
            self._children(place, 1, 2, 3),
            is_odd and self._pick(False, True),
            self.block(place, 0, 1),
            is_odd and place.is_guarded and self._pick(False, False, False, False, True),
        )

    def _first(self, place):
        children = self._children(place, 0, 1, 2)
        signals = () if children and self._pick(False, True) else self._signals(place)
        return p.First(signals, children)

    def _idiom(self, place):
        """Return a node of several operations. Some have an exact model only outside branches."""
        self._nodes_left -= 2
        kinds = ["echo"] + ["sleep_or_signal", "listener"] * self._is_async
        if not (self._is_strict and place.is_concurrent):
            kinds += ["invalid"]
        if not place.is_concurrent:
            kinds += ["malformed"] + ["two_timers"] * self._is_async
            kinds += ["soft_deadline"] * 3 * (self._is_async and self._is_strict)
        return getattr(self, f"_{self._pick(*kinds)}")(place)

    def _echo(self, _place):
        return p.Echo(self._pick((1,), (1, 1), (1, 2), ("malformed", 1)))

    def _invalid(self, _place):
        reasons = "repeated name", "too many signals", "unstorable value", "large value"
        node = p.Invalid(self._pick(*reasons))
        return self._pick(node, p.Try((node,)))

    def _malformed(self, _place):
        return p.Malformed(self._pick(True, True, False))

    def _soft_deadline(self, _place):
        late = p.Step(self._pick(0, 0, p.FOREVER))
        then = self._pick(p.Step(), p.Step(), p.Sleep(), p.Wait())
        return p.SoftDeadline(self._pick(1, 0, 2, 3), late, then)

    def _race(self, *branches):
        return p.Concurrent(self._pick(branches, branches[::-1]), "race")

    def _sleep_or_signal(self, _place):
        if self._pick(True, False):
            return self._race((p.Sleep(p.ENDLESS, loses=True),), (p.Wait(is_named=True),))
        return self._race((p.Sleep(),), (LISTENER,))

    def _listener(self, place):
        body = (p.Loop((p.Sleep(),)),)
        if place.depth < _DEPTH_MAX and self._pick(False, True):
            body = self.block(place._replace(is_concurrent=True))
        return p.Concurrent(((LISTENER,), body), "background")

    def _two_timers(self, _place):
        """A timer expires during the second of two shorter ones, unless the first restarts it."""
        if self._pick(True, False):
            return self._race((time_out(1.5),), (p.Sleep(wins=True), p.Sleep(loses=True)))
        return self._race((p.Sleep(1.5),), (time_out(1), replace(LISTENER, length=1)))

    def _if(self, place):
        return p.If(self.block(place), self.block(place, 0, 1))

    def _loop(self, place):
        return p.Loop(self.block(place))

    def _guarded_block(self, place):
        """Return a block that often ends in a failure, so that its handler is reached."""
        if self._is_compatible or self._pick(True, True, False):
            return self.block(place._replace(is_guarded=True))
        return (*self.block(place._replace(is_guarded=True), 0, 1), p.Step(p.FOREVER))

    def _try(self, place):
        endings = ["continue"] * 5 + ["raise", "raise other", "raise other from"]
        endings += ["continue", "raise other in helper", "KeyError"] * self._is_current
        if self._is_cancelled and self._pick(False, True):
            return p.Try(
                (p.Step(), *self.block(place._replace(is_guarded=True), 0, 2), p.Sleep()),
                self.block(place, 0, 2),
                "CancelRequested",
                self._pick("raise", "raise", "continue", "raise other", "RetryLater"),
            )
        return p.Try(
            self._guarded_block(place),
            self.block(place, 0, 2),
            self._pick("Exception", "Exception", "Exception", "ServiceError", "Declined"),
            self._pick(*endings, "RetryLater", "RetryLater", "DoNotRetry"),
        )

    def _finally(self, place):
        return p.Finally(self._guarded_block(place), self.block(place))

    def _concurrent(self, place):
        kinds = ["gather", "return_exceptions", "TaskGroup"] + ["race"] * (not self._is_compatible)
        kinds += ["as_completed"] * self._is_strict
        inside = place._replace(is_guarded=True, is_concurrent=True)
        return p.Concurrent(
            tuple(self.block(inside) for _ in range(self._pick(2, 2, 3))),
            self._pick(*kinds),
            not self._is_compatible and self._pick(False, True),
        )
