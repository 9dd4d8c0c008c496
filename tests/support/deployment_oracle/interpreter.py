"""The reference: one uninterrupted round of a program. It shares no code with raftq."""

from collections import Counter
from typing import NamedTuple

from tests.support.deployment_oracle import programs as p
from tests.support.oracle.programs import mix


class Expected(NamedTuple):
    argument: int
    step: str
    after: frozenset[str]
    """The labels of the steps that precede it."""
    is_optional: bool


class _Path(NamedTuple):
    state: int
    after: frozenset[str] = frozenset()
    counters: str = ""
    is_optional: bool = False

    def using(self, *values):
        return self._replace(state=mix(self.state, *values))


class Reference:
    """The effects, items and result of a program in which the named `edits` are applied.

    Args:
        outcomes: What the task saw. It decides only who won a race, and whether a wait received
            the signal that an edit has added.
        inherited: With a change of version, the recorded effects by label. Steps then take their
            values by name, and waits take `outcomes`.
    """

    def __init__(self, program, edits, state, outcomes, inherited=None):
        self.edits = edits
        self._outcomes = outcomes
        self._inherited = inherited
        self._received = Counter()
        self.effects = {}
        self.steps_before = {}
        """By the name of a step, a spawn or a sleep, the labels of the steps that precede it."""
        self.items = set()
        self.conflicts = set()
        """The labels at which an inherited record does not fit, so that the task must stop."""
        self.result = self._block(program.body, _Path(state)).state

    def _block(self, block, path):
        for node in block:
            path = getattr(self, f"_{type(node).__name__.lower()}")(node, path)
        return path

    def _expect(self, label, step, path):
        self.steps_before[step] = path.after
        self.effects[label] = Expected(path.state, step, path.after, path.is_optional)

    def _step(self, step, path, has_former_name=False):
        label, name, argument = step.label + path.counters, step.name + path.counters, path.state
        self._expect(label, name, path)
        if record := (self._inherited or {}).get(label):
            if record.step == name or has_former_name:
                argument = record.argument
            elif record.argument == argument:
                self.conflicts.add(label)
        if not path.is_optional:
            path = path._replace(after=path.after | {label})
        if step.failure == "caught":
            return self._block(step.handler, path)
        self.items.add(label)
        return path.using(mix(label, argument)) if step.is_used else path

    def _sleep(self, sleep, path):
        self.steps_before[sleep.name + path.counters] = path.after
        return path

    def _flag(self, _flag, path):
        return path

    _quote = _flag

    def _wait(self, wait, path):
        outcome = self._outcomes.get(wait.name + path.counters)
        if self._inherited is None:
            signal = outcome[0] if outcome and outcome[0] in wait.signals else wait.signals[0]
            outcome = None if signal.startswith(p.NEVER) else (signal, self._received[signal])
            self._received[signal] += 1
        return path.using(outcome) if outcome else path

    def _spawn(self, spawn, path):
        name = spawn.name + path.counters
        children = {f"{name}:{member}": path.state for member in spawn.members}
        recorded = {x.label: x.argument for x in (self._inherited or {}).values() if x.step == name}
        for label in children:
            self._expect(label, name, path)
        if recorded and recorded != children:
            self.conflicts.add(name)
        path = self._block(spawn.body, path)
        if spawn.ending == "join":
            return path.using(*[mix(*child) for child in children.items()])
        return path.using(0) if spawn.ending == "first" else path

    def _loop(self, loop, path):
        outer = path.counters
        for counter in range(2):
            path = self._block(loop.body, path._replace(counters=f"{outer}/{counter}"))
        return path._replace(counters=outer)

    def _gather(self, gather, path):
        left, right = self._block(gather.left, path), self._block(gather.right, path)
        return path._replace(state=mix(left.state, right.state), after=left.after | right.after)

    def _race(self, race, path):
        winner = self._outcomes.get(race.name + path.counters)
        for index, rival in enumerate(race.rivals):
            self._block([rival], path._replace(is_optional=index != winner))
        return path.using(winner)

    def _edit(self, edit, path):
        block = edit.new if edit.name in self.edits else edit.old
        if edit.declaration == "formerly":
            return self._step(*block, path, has_former_name=True)
        return self._block(edit.prefix + block, path)
