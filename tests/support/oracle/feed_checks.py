"""Compares a task's feed, without the items that its markers discard, with the interpreter's.

A program that `emits` does so before each node and at the end of each block, under the path of that
place. Each call of a step's function emits "start" and "end", with a number that identifies the
call. Every value is `[round, place or label, state, call]`.
"""

from collections import Counter, defaultdict
from dataclasses import replace

from tests.support.feed_items import kept
from tests.support.oracle import programs as p
from tests.support.oracle.interpreter import Violation


def items_by_round(feed):
    """Return the items that a reader keeps, by round."""
    if [item.position for item in feed] != list(range(1, len(feed) + 1)):
        raise Violation("feed has holes", feed)
    items = kept(feed)
    if (rounds := [item.value[0] for item in items]) != sorted(rounds):
        raise Violation("items out of order", items)
    by_round = defaultdict(list)
    for item in items:
        by_round[item.value[0]].append(item)
    return by_round


def check_round(interpreter, items, has_markers):
    """Raise Violation unless these are the items of one uninterrupted run of the last attempt."""
    _check_places(interpreter, [item for item in items if item.name == "at"], has_markers)
    by_step = defaultdict(list)
    for item in items:
        if item.name != "at":
            by_step[item.step].append(item)
    for name in by_step.keys() | interpreter.step_items.keys():
        expected = interpreter.step_items.get(name)
        if expected is not None and _may_be_withdrawn(interpreter, expected.label):
            expected = replace(expected, is_required=False)
        _check_step(name, expected, by_step[name])


def _may_be_withdrawn(interpreter, label):
    """Return whether only an earlier run has seen a step's failure, and nothing has acted on it.

    Such a step has no record, so the next run discards its items. That run need not call it again,
    for example if it cancels the step around it.
    """
    observed = interpreter._observed
    seen, place = observed.outcomes.get(label), interpreter.nested_places.get(label)
    is_final = label in interpreter.settled or (place and place.step in interpreter.settled)
    return not is_final and seen and seen.run != observed.finished.run


def _check_places(interpreter, items, has_markers):
    expected = interpreter.places | interpreter.nested_places
    counts = Counter(item.value[1] for item in items)
    superseded = defaultdict(set)
    for item in items:
        _, path, state, _ = item.value
        place = expected.get(path)
        if place is None or (place.state, place.step) != (state, item.step):
            raise Violation("unexpected item", item)
        if counts[path] > 1:
            raise Violation("repeated item", item)
        # A recorded step keeps its items in place, even if those before it are emitted again.
        scope = item.step if has_markers else None
        if path in superseded[scope]:
            raise Violation("items out of order", item)
        superseded[scope] |= place.after
    for path, place in expected.items():
        if place.is_required and path not in counts:
            raise Violation("missing item", path)


def _check_step(name, expected, items):
    """A step has the items of one call. They are complete if the task has seen its outcome."""
    names = [item.name for item in items]
    if items and (expected is None or p.step_name(items[0].value[1]) != name):
        raise Violation("unexpected item", items[0])
    if names != ["start", "end"][: len(names)] or len({item.value[3] for item in items}) > 1:
        raise Violation("repeated item", items)
    if expected is not None and expected.is_required:
        if len(items) < 2:
            raise Violation("missing item", name)
        if items[0].value[1:3] != [expected.label, expected.argument]:
            raise Violation("unexpected item", items[0])
