"""Records scripted and random histories of log entries together with their effects.

The release that introduces an entry version records them once with `python -m
tests.support.compatibility.recorded_entries`. Every later version must produce the same effects,
because old and new nodes apply the same entries during an upgrade. A recording is never rewritten.
"""

import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import pytest
from google_crc32c import value as crc32c
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Struct
from tests.support.compatibility.recorded_entries_of_rules import scenarios
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.machines import entry
from tests.support.state_machine.play import Play

from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.steps import Recorded
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire import codec

FIXTURES: Final = Path(__file__).parents[2] / "fixtures"
_HISTORIES: Final = 150
_ENTRIES: Final = 30
_SMALL: Final = {
    "RESULT_BYTES_KEPT_MAX": 24,
    "RESULTS_KEPT_MAX": 6,
    "RETRY_MEMORY_MS": 3_000,
    "LEASE_REQUESTS_KEPT_PER_WORKER": 2,
    "DUE_PER_ENTRY_MAX": 3,
    "CHILDREN_PER_ENTRY_MAX": 2,
    "PARKED_PER_COMMAND_MAX": 2,
}
"""Limits that are low enough for a short history to reach."""


class Step(Struct, array_like=True):
    """One entry, and a checksum of its effects."""

    entry: bytes
    outcome: int


class History(Struct, array_like=True):
    steps: list[Step]
    content_hash: str
    """The content hash of the final state."""


def path_of(version: int) -> Path:
    return FIXTURES / f"entries_{version}.bin"


def read(path: Path) -> list[History]:
    return msgspec.msgpack.decode(zlib.decompress(path.read_bytes()), type=list[History])


def make_bounds_small(patch: pytest.MonkeyPatch) -> None:
    for name, value in _SMALL.items():
        patch.setattr(limits, name, value)


def outcome_of(machine: Machine, applied: Applied) -> int:
    """Return a checksum of an entry's replies and effects."""
    assert applied.rejected is None and applied.errors == 0, applied
    replies = [codec.encode(_as_recorded(machine.answer(reply))) for reply in applied.replies]
    events = [(event.state, event.queue, event.ids) for event in applied.events]
    effects = [machine.state_hash, replies, events, applied.ready, applied.finished]
    return crc32c(codec.encode(effects))


def _as_recorded(reply):
    """Return a reply without the fields that the leader adds or that later versions leave empty."""
    if isinstance(reply, Recorded) and not (reply.step.position or reply.step.note):
        tag, step, is_new = msgspec.msgpack.decode(codec.encode(reply))
        return [tag, step[:5], is_new]
    if not hasattr(reply, "leases"):
        return codec.compact(reply)
    tag, leases, is_repeat = msgspec.msgpack.decode(codec.encode(reply))
    return [tag, [each[:6] for each in leases], is_repeat]


def record() -> list[History]:
    """Play all histories with the machine of this program."""
    return [*map(_record_scenario, scenarios()), *_record_random_histories()]


def _record_scenario(scenario: Callable[[], None]) -> History:
    steps, machines, apply = list[Step](), set[Machine](), Machine.apply

    def apply_and_record(machine: Machine, raw: bytes, index: int) -> Applied:
        assert index == len(steps) + 1, "a replay numbers the entries from 1"
        machines.add(machine)
        applied = apply(machine, raw, index)
        steps.append(Step(raw, outcome_of(machine, applied)))
        return applied

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Machine, "apply", apply_and_record)
        scenario()
    (machine,) = machines
    machine.check_invariants()
    return History(steps, machine.content_hash())


def _record_random_histories() -> list[History]:
    recorded: list[History] = []
    any_kind = some.weighted(*some.KINDS.values())
    steps_ms = st.sampled_from([0, 0, 0, 1, 400, 1_000, 5_000])

    @settings(deadline=None, max_examples=_HISTORIES, derandomize=True, database=None)
    @given(st.data())
    def play_one(data: st.DataObject) -> None:
        play, steps = Play(), list[Step]()
        role = data.draw(some.weighted(*[st.just([])] * 4, some.roles))
        usual = some.in_groups if role else data.draw(some.mixes)
        entries = st.lists(some.weighted(usual, usual, any_kind), min_size=1, max_size=5)
        for _ in range(_ENTRIES):
            scene = play.scene()
            drawn = role if role and not steps else data.draw(entries)
            commands = [scene.command(each) for each in drawn]
            play.wall_at_ms += data.draw(steps_ms)
            raw = entry(*commands, lease_ms=data.draw(steps_ms), wall_at_ms=play.wall_at_ms)
            applied = play.machine.apply(raw, len(steps) + 1)
            steps.append(Step(raw, outcome_of(play.machine, applied)))
        recorded.append(History(steps, play.machine.content_hash()))

    play_one()
    return recorded


if __name__ == "__main__":
    path = path_of(ENTRY_VERSION)
    assert not path.exists(), f"{path} was released"
    with pytest.MonkeyPatch.context() as monkeypatch:
        make_bounds_small(monkeypatch)
        path.write_bytes(zlib.compress(codec.encode(record()), 9))
    print(path)
