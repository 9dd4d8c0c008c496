"""The reference interpreter, which shares no code with raftq and is never interrupted.

It computes the outcome of each operation, and the effects with their arguments and order. Where
several outcomes are permitted, as in a race, it follows the one that the task saw, provided that it
is one of them. It starts from the top again only when the program itself fails and is retried.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace

from tests.support.oracle import programs as p

_NO_OUTCOME = "nothing, because another wait ends first"


class Violation(AssertionError):
    """raftq has broken `rule`."""

    def __init__(self, rule, details):
        super().__init__(f"{rule}: {details}")
        self.rule = rule


@dataclass(frozen=True)
class Error:
    """An exception other than a group, and the labels of the failed steps that it stands for."""

    kind: str
    text: str
    origins: frozenset[str] = frozenset()
    implicit: frozenset[str] = frozenset()
    """The origins in whose handlers it was raised without `from`."""


class Raised(Exception):
    def __init__(self, *errors, is_group=False):
        self.errors = errors
        self.is_group = is_group
        self.text = " & ".join(sorted(error.text for error in errors))
        self.origins = frozenset().union(*(error.origins for error in errors))

    def is_caught_by(self, name):
        kinds = {"ServiceError": ("Declined", "Down"), "Declined": ("Declined",)}
        if name == "Exception":
            return all(error.kind != "CancelRequested" for error in self.errors)
        return not self.is_group and self.errors[0].kind in kinds.get(name, (name,))

    @property
    def is_cancellation(self):
        return all(error.kind == "CancelRequested" for error in self.errors)


class _Cancelled(Exception):
    pass


class _Stopped(Exception):
    """A strict task has got an error of raftq's own, so no handler or cleanup has any effect."""


class _Abandoned(Exception):
    """The branch was still running when the task's function ended."""


@dataclass(frozen=True)
class Effect:
    argument: int
    after: frozenset[str]
    """The effects that precede this one in its branch."""
    is_required: bool
    tries: int | None = None
    """How often a step with a policy is called before its failure reaches the task."""


@dataclass(frozen=True)
class Place:
    """The item that a program emits between two nodes."""

    state: int
    step: str | None
    after: frozenset[str]
    """The places that precede this one in its branch."""
    is_required: bool


@dataclass(frozen=True)
class StepItems:
    """The call whose items a step keeps."""

    label: str
    argument: int
    is_required: bool


@dataclass
class _Branch:
    effects: list[str] = field(default_factory=list)
    failures: dict[str, Raised | None] = field(default_factory=dict)
    """The failures before this point. None stands for a cancelled operation."""
    is_concurrent: bool = False
    is_cancellable: bool = False
    is_optional: bool = False
    """Whether nothing waits for this branch, so that it may stop anywhere."""
    places: list[str] = field(default_factory=list)
    step: str | None = None
    """The step whose function this is."""

    def fork(self, **changes):
        effects, failures, places = list(self.effects), dict(self.failures), list(self.places)
        return replace(self, effects=effects, failures=failures, places=places, **changes)

    def join(self, forks):
        for fork in forks:
            self.effects += [label for label in fork.effects if label not in self.effects]
            self.failures.update(fork.failures)
            self.places += [path for path in fork.places if path not in self.places]


class Interpreter:
    """Interprets one round, which starts with `state` and continues the round `before`."""

    def __init__(self, program, state=0, before=None):
        self._program = program
        self._state = state
        self.settled = {}
        """By label, the value or exception that the task must see from now on."""
        self.signals = {} if before is None else dict(enumerate(before.signals.values()))
        """By label, the number of the signal that a wait has received."""
        self.has_abandoned_waits = before is not None and before.has_abandoned_waits
        self.nested_places = {}
        """By path, the places inside steps. Like `step_items`, they outlast an attempt."""
        self.step_items = {}
        """By name, the steps that may have items."""
        self.steps = {}
        """By label, the steps that have been reached."""
        self.children = {}
        """By label, the argument of each child that may have been started."""
        self.missed_skips = 0
        """How often a retry got a malformed signal again, which only a fault can explain."""
        self._malformed_waits = set()
        self._escaped_wait = None
        """The wait whose malformed signal ended the previous attempt, with nothing after it."""
        self._last_label = None
        self._has_left_branches = False

    def attempt(self, observed, task_failures):
        """Return the program's result or the `Raised` that escapes, and set `effects`."""
        self._observed = observed
        self._task_failures = task_failures
        self._acted_on = set()
        self.effects = {}
        self.places = {}
        self.nested_places = self._required_if_settled(self.nested_places, lambda x: x.step)
        self.step_items = self._required_if_settled(self.step_items, lambda x: x.label)
        try:
            return self._block(self._program.body, "s", self._state, _Branch())
        except _Stopped:
            return _raised("InvalidStep")
        except Raised as raised:
            is_certain = raised.text == "UnreadableResult" and not self._has_left_branches
            self._escaped_wait = self._last_label if is_certain else None
            return raised

    def _required_if_settled(self, items, label_of):
        """The items of a step without a settled outcome may be discarded by the next run."""
        return {
            key: x if label_of(x) in self.settled else replace(x, is_required=False)
            for key, x in items.items()
        }

    def is_final(self, raised):
        """Return whether an exception that escapes ends the task at once."""
        if raised.is_cancellation:
            return True
        for error in raised.errors:
            if error.kind in ("DoNotRetry", "WaitTimeout", "InvalidStep"):
                return True
            for label in () if error.kind == "RetryLater" else self.escaped(Raised(error)):
                has_policy = label in self.steps and self.steps[label].policy
                if has_policy or (self._program.is_strict and label in self.settled):
                    return True
        return False

    def escaped(self, raised):
        """Return the origins, except the settled failures whose handlers a strict task retries.

        The failures inside such a step stay too, because its function is not called again.
        """
        settled = self.settled.keys() if self._program.is_strict else set()
        return {
            label
            for error in raised.errors
            for label in error.origins
            if not any(f"{label}.".startswith(f"{kept}.") for kept in error.implicit & settled)
        }

    def retry(self, raised):
        """Let the steps run again whose failures have escaped."""
        names = {p.step_name(label) for label in self.escaped(raised)}
        self.settled = {k: v for k, v in self.settled.items() if p.step_name(k) not in names}

    def prepare_manual_retry(self, raised):
        """Do the same for the failures that were not themselves final, in a task that is dead.

        If a fault loses the task's end, its next run behaves like a manual retry.
        """
        for error in raised.errors:
            is_final = error.kind != "InvalidStep" and self.is_final(Raised(error))
            if not (self._program.is_strict or is_final):
                self.retry(Raised(error))

    def _node(self, node, path, state, branch):
        return getattr(self, f"_{type(node).__name__.lower()}")(node, path, state, branch)

    def _block(self, block, path, state, branch):
        for index, node in enumerate(block):
            self._expect_item(f"{path}.{index}", state, branch)
            state = self._node(node, f"{path}.{index}", state, branch)
        self._expect_item(f"{path}.end", state, branch)
        return state

    def _expect_item(self, path, state, branch):
        places = self.places if branch.step is None else self.nested_places
        places[path] = Place(state, branch.step, frozenset(branch.places), not branch.is_optional)
        branch.places.append(path)

    # ------------------------------------------------------------ operations

    def _seen(self, label, branch):
        """Return what the task saw of an operation, unless it did not end."""
        seen = self._observed.outcomes.get(label)
        if seen is None and branch.is_optional:
            raise _Abandoned
        if seen is None:
            raise Violation("wrong path", f"the task did not reach {label}")
        if seen.kind == "cancelled":
            if not (branch.is_cancellable or branch.is_optional):
                raise Violation("wrong outcome", f"{label} was cancelled without a cause")
            branch.failures[label] = None
            raise _Cancelled
        return seen

    def _has_failed(self, label):
        seen = self._observed.outcomes.get(label)
        return seen is not None and seen.kind == "error"

    def _end(self, label, branch, outcome):
        """End an operation with a value or a `Raised`, which the task must have seen too."""
        seen, self._last_label = self._seen(label, branch), label
        expected = ("error", outcome.text) if isinstance(outcome, Raised) else ("value", outcome)
        if (seen.kind, seen.value) != expected:
            raise Violation("wrong outcome", f"{label} should give {expected}, not {seen}")
        if isinstance(outcome, Raised):
            branch.failures[label] = outcome
            raise outcome
        if label not in self.settled:
            self._act(branch)
        self.settled[label] = outcome
        return outcome

    def _act(self, branch, name=None):
        """Settle the failures before a new operation, other than those of the step `name`."""
        for label, raised in branch.failures.items():
            if p.step_name(label) != name:
                self._acted_on.add(label)
                if raised is not None:
                    self.settled.setdefault(label, raised)

    def _expect_effect(self, label, state, branch, is_certain=True, tries=None):
        seen, name = self._observed.outcomes.get(label), p.step_name(label)
        is_required = is_certain and seen is not None and seen.kind != "cancelled"
        after = frozenset(earlier for earlier in branch.effects if p.step_name(earlier) != name)
        self.effects[label] = Effect(state, after, is_required, tries if is_required else None)
        if label in self._observed.called:
            self._act(branch, name)

    def _step(self, node, label, state, branch):
        if label in self.settled:
            return p.mix(state, self._end(label, branch, self.settled[label]))
        fails = self._task_failures < node.outage
        is_retried = label in self.steps
        if is_retried or (node.error == "TimeoutError" and node.outage and not fails):
            fails = node.outage and self._has_failed(label)
        self.steps[label] = node
        tries = None
        if fails and node.policy and not is_retried:
            tries = 1 if node.policy.fails_on_error else node.policy.max_attempts
        # A time limit can expire before the function has had its effect.
        self._expect_effect(label, state, branch, not (fails and node.hangs), tries)
        if fails and node.error == "StepTimeout" and self._has_failed(label):
            self._act(branch)
        is_complete = self.effects[label].is_required
        self.step_items[p.step_name(label)] = StepItems(label, state, is_complete)
        branch.effects.append(label)
        outcome = _step_error(node, label) if fails else p.mix(label)
        return p.mix(state, self._end(label, branch, outcome))

    def _nested(self, node, label, state, branch):
        if label in self.settled:
            return p.mix(state, self._end(label, branch, self.settled[label]))
        self._expect_effect(label, state, branch)
        seen = self._observed.outcomes.get(label)
        is_cut_short = seen is None or seen.kind == "cancelled"
        is_optional = branch.is_optional or is_cut_short
        # The code after the step cannot see the failures inside it, so it does not act on them.
        inside = replace(branch, failures=dict(branch.failures), is_optional=is_optional)
        inside.places, inside.step = list(branch.places), label
        outcome = None
        try:
            outcome = self._block(node.body, label, state, inside)
        except Raised as raised:
            outcome = Raised(replace(raised.errors[0], origins=raised.origins | {label}))
        except _Abandoned, _Cancelled:
            pass
        branch.effects.append(label)
        return p.mix(state, self._end(label, branch, outcome))

    def _retryloop(self, node, path, state, branch):
        for number in range(node.tries):
            step = p.Step(p.FOREVER if number < node.failures else 0)
            try:
                return self._step(step, f"{path}@{number}", state, branch)
            except Raised:
                if number == node.tries - 1:
                    raise
                if node.sleeps:
                    self._sleep(p.Sleep(), f"{path}.pause{number}", state, branch)
            except _Cancelled, _Abandoned:
                # Tries share an idempotency key, so an interrupted run may have made more of them.
                for later in range(number + 1, 0 if node.sleeps else node.tries):
                    self._expect_effect(f"{path}@{later}", state, branch, is_certain=False)
                raise

    def _invalid(self, node, label, state, branch):
        state = self._step(p.Step(), f"{label}.valid", state, branch)
        if node.has_effect and label not in self.settled:
            self._expect_effect(label, state, branch)
            branch.effects.append(label)
        try:
            self._end(label, branch, _raised("InvalidStep", frozenset([label] * node.has_effect)))
        except Raised:
            if self._program.is_strict:
                raise _Stopped from None
            raise

    def _end_wait(self, label, branch, outcome):
        """End a wait. Even its exception is settled at once."""
        if self._seen(label, branch).value == "CancelRequested":
            outcome = _raised("CancelRequested")  # `check` verifies which wait receives it.
        if label not in self.settled:
            self._act(branch)
        return self._end(label, branch, self.settled.setdefault(label, outcome))

    def _sleep(self, node, label, state, branch):
        if node.wins and self._program.cancel_at is None:
            branch = replace(branch, is_cancellable=False)
        self._end_wait(label, branch, _NO_OUTCOME if node.loses else 0)
        return state

    def _receive(self, label, names, branch):
        """Return the signal that a wait receives, or its timeout."""
        if self._seen(label, branch).value == "CancelRequested":
            return None
        if label not in self.signals:
            numbers = (n for n in range(200) if p.SIGNALS[n % 2] in names)
            unread = [number for number in numbers if number not in self.signals.values()]
            if not unread:
                return _raised("WaitTimeout")
            self.signals[label] = unread[0]
            if branch.is_concurrent or self.has_abandoned_waits:  # Another wait may be first.
                seen = self._seen(label, branch).value
                self.signals[label] = next((n for n in unread if _signal(n) == seen), unread[0])
        return _signal(self.signals[label])

    def _seen_signal_wait(self, label, branch):
        try:
            return self._seen(label, branch)
        finally:
            self.has_abandoned_waits |= branch.is_optional

    def _wait(self, node, label, state, branch):
        if node.loses:
            return self._end_wait(label, branch, _NO_OUTCOME)
        self._seen_signal_wait(label, branch)
        signal = self._receive(label, node.signals, branch)
        return p.mix(state, self._end_wait(label, branch, signal))

    def _echo(self, node, path, state, branch):
        self._step(p.Step(), f"{path}.send", state, branch)
        outcomes = [x if isinstance(x, int) else _raised("UnreadableResult") for x in node.values]
        for number, outcome in enumerate([*outcomes, _raised("WaitTimeout")]):
            try:
                state = p.mix(state, self._end_wait(f"{path}.echo{number}", branch, outcome))
            except Raised as raised:
                if raised.is_cancellation:
                    raise
        return state

    def _malformed(self, node, label, state, branch):
        """The error is settled only by a later operation. Until then, a retry skips the signal."""
        self._step(p.Step(), f"{label}.send", state, branch)
        seen, is_retried = self._seen(label, branch).value, label in self._malformed_waits
        may_skip = is_retried and (node.is_corrected or self._observed.corrected == label)
        has_skipped = may_skip and seen != "UnreadableResult"
        if label in self.settled or has_skipped or seen == "CancelRequested":
            return p.mix(state, self._end_wait(label, branch, 1))
        self._malformed_waits.add(label)
        self.missed_skips += may_skip and label == self._escaped_wait
        return self._end(label, branch, _raised("UnreadableResult"))

    def _start(self, label, kinds, state, branch):
        """Spawn children, and return their results by their labels."""
        labels = [f"{label}.child{index}" for index in range(len(kinds))]
        for child in labels:
            self.children.setdefault(child, set()).add(state)
        self._end(label, branch, len(kinds))
        return {child: p.mix(child) for child in labels}

    def _spawn(self, node, path, state, branch):
        if node.is_key_taken:
            self._seen(path, branch)
            if path not in self.settled:
                self._act(branch)
            self._end(path, branch, _raised("KeyTaken", frozenset([path])))
        outcome = p.mix(sorted(self._start(path, node.children, state, branch).items()))
        state = self._block(node.between, path, state, branch)
        if "never runs" in node.children:
            outcome = _raised("WaitTimeout")
        elif "fails" in node.children:
            outcome = _raised("TaskFailed")
        return p.mix(state, self._end_wait(f"{path}.join", branch, outcome))

    def _first(self, node, path, state, branch):
        results = self._start(path, node.children, state, branch) if node.children else {}
        label = f"{path}.first"
        winners = [
            f"{child} {result if kind == 'succeeds' else 'failed'}"
            for (child, result), kind in zip(results.items(), node.children, strict=True)
            if kind != "never runs"
        ]
        outcome = self._seen_signal_wait(label, branch).value
        if outcome not in winners:
            outcome = self._receive(label, node.signals, branch)
            if winners and isinstance(outcome, Raised):
                outcome = winners[0]
        return p.mix(state, self._end_wait(label, branch, outcome))

    # ------------------------------------------------------------ control flow

    def _if(self, node, path, state, branch):
        if state % 2 == 0:
            return self._block(node.then, f"{path}.then", state, branch)
        return self._block(node.otherwise, f"{path}.else", state, branch)

    def _loop(self, node, path, state, branch):
        for number in range(node.count):
            state = self._block(node.body, f"{path}.pass{number}", state, branch)
        return state

    def _try(self, node, path, state, branch):
        try:
            return self._block(node.body, path, state, branch)
        except Raised as raised:
            if not raised.is_caught_by(node.catches):
                raise
            path = p.handler_path(path, raised.text)
            state = self._block(node.handler, path, p.mix(state, raised.text), branch)
            if node.ending == "continue":
                return state
            if node.ending == "raise":
                raise
            kind = "Other" if node.ending.startswith("raise other") else node.ending
            implicit = raised.origins if kind in ("Other", "KeyError") else frozenset()
            if node.ending == "raise other from":
                implicit = frozenset().union(*(error.implicit for error in raised.errors))
            raise Raised(Error(kind, kind, raised.origins, implicit)) from None

    def _finally(self, node, path, state, branch):
        try:
            result = self._block(node.body, path, state, branch)
        except Raised, _Cancelled:
            self._block(node.cleanup, f"{path}.finally", state, branch)
            raise
        self._block(node.cleanup, f"{path}.finally", state, branch)
        return result

    def _softdeadline(self, node, path, state, branch):
        steps = {"late": node.late} | {f"prompt{index}": p.Step() for index in range(node.prompt)}
        forks = [branch.fork() for _ in steps]
        for (name, step), own in zip(steps.items(), forks, strict=True):
            with suppress(Raised):
                self._step(step, f"{path}.{name}", state, own)
        branch.join(forks[1:])
        try:
            done = list(range(1, len(steps)))
            return self._node(node.then, f"{path}.then", p.mix(state, done), branch)
        finally:
            branch.join(forks[:1])

    def _concurrent(self, node, path, state, branch):
        joined = self._observed.joins.get(path)
        if joined is None and not branch.is_optional:
            raise Violation("wrong path", f"the task did not finish {path}")
        order = list(joined.order) if joined else []
        outcomes = self._branches(node, path, state, branch, order)
        if joined is None or any(isinstance(outcomes[index], _Abandoned) for index in order):
            raise _Abandoned
        if joined.is_cancelled and (branch.is_cancellable or branch.is_optional):
            raise _Cancelled
        results = _results(node.kind, outcomes, order)
        if any(isinstance(result, Exception) for result in results):
            if branch.is_optional:
                raise _Abandoned
            raise Violation("wrong outcome", f"a branch of {path} was stopped without a cause")
        return p.mix(state, results, order if node.uses_order else None)

    def _branches(self, node, path, state, branch, order):
        """Return the outcome of each branch, and continue `branch` after those that have ended."""
        outcomes, ended = [], {}
        for index, block in enumerate(node.branches):
            is_background = node.kind == "background" and index < len(node.branches) - 1
            may_lose = is_background or node.kind in ("TaskGroup", "race")
            own = branch.fork(
                is_concurrent=True,
                is_cancellable=branch.is_cancellable or may_lose,
                is_optional=branch.is_optional or index not in order,
            )
            try:
                outcomes.append(self._block(block, f"{path}.b{index}", state, own))
            except (Raised, _Cancelled, _Abandoned) as ending:
                outcomes.append(ending)
            if index in order:
                ended[index] = own
        branch.join(ended.values())
        self._has_left_branches |= len(ended) < len(outcomes)
        failed = [index for index in order if isinstance(outcomes[index], Raised)]
        is_cause = failed and (node.kind == "TaskGroup" or failed[0] == order[0])
        if is_cause and self._has_cleaned_up_after(outcomes[failed[0]], branch):
            # The branch may also have collected failures that came after the last operation.
            own, names = ended[failed[0]], set(map(p.step_name, outcomes[failed[0]].origins))
            causes = {k: v for k, v in own.failures.items() if p.step_name(k) in names}
            self._act(replace(own, failures=causes))
        return outcomes

    def _has_cleaned_up_after(self, raised, branch):
        """Return whether a branch that a failure cancelled has begun a new operation."""
        seen = list(self._observed.outcomes)
        failed_at = max(map(seen.index, raised.origins), default=len(seen))
        cancelled = [x for x in seen[failed_at:] if branch.failures.get(x, raised) is None]
        return not self._acted_on.isdisjoint(cancelled)


def _results(kind, outcomes, order):
    """Return what a concurrent construct returns, or raise what it raises."""
    failures = [outcomes[index] for index in order if isinstance(outcomes[index], Raised)]
    if kind == "return_exceptions":
        return [x.text if isinstance(x, Raised) else x for x in outcomes]
    if kind == "as_completed":
        results = _results("return_exceptions", outcomes, order)
        return [(index, results[index]) for index in order]
    if kind in ("race", "background"):
        if isinstance(winner := outcomes[order[0] if kind == "race" else -1], Raised):
            raise winner
        return [winner]
    if failures and kind == "gather":
        raise failures[0]
    if failures:
        raise Raised(*(error for raised in failures for error in raised.errors), is_group=True)
    return outcomes


def _signal(number):
    return f"{p.SIGNALS[number % 2]} {number}"


def _raised(kind, origins=frozenset()):
    return Raised(Error(kind, kind, origins))


def _step_error(node, label):
    text = f"{node.error}({label}, 503, the service rejected {label})"
    if node.error == "OSError":
        text = f"OSError({label}, ECONNRESET)"
    return Raised(Error(node.error, node.error if node.hangs else text, frozenset([label])))
