"""docs/reference/task-states.md matches the table of state transitions."""

import pytest
from tests.generators.lifecycle import PAGE, generated, renewed

from raftq.core.tasks.task import DONE, TRANSITIONS, Blocked
from raftq.protocol.fields import TaskState


def test_the_table_is_up_to_date() -> None:
    page = PAGE.read_text()
    assert page == renewed(page), "stale: run `python -m tests.generators.lifecycle`"


def test_every_state_and_blocking_reason_is_explained() -> None:
    words = PAGE.read_text().replace(generated(), "")
    assert not [each for each in TaskState if f"`{each}`" not in words]
    assert not [each for each in Blocked if f"`{each}`" not in words]


def test_every_transition_is_in_the_table(monkeypatch: pytest.MonkeyPatch) -> None:
    text = generated()
    for before, moves in TRANSITIONS.items():
        for after, why in moves.items():
            source = f"`{before}`" if before else "(new)"
            assert f"| {source} | `{after}` | {why} |" in text
    monkeypatch.setitem(TRANSITIONS, DONE, {TaskState.READY: "never"})
    assert generated() != text
