"""A replica that reloads its own snapshot stays equal to one that keeps running, in every field.

Comparing hashes or dumps is not enough, because a field that a snapshot omits is missing from both
until it has an effect, which may be minutes later. `make test-properties` runs 1,000 seeds.
"""

import random
from functools import cache
from typing import get_args

import pytest
from tests.support.examples import examples
from tests.support.state_machine.comparison import lay_out, restore_layout
from tests.support.state_machine.generated_logs import GeneratedLog
from tests.support.state_machine.machines import START_AT_MS, effects_of
from tests.support.state_machine.play import Play
from tests.support.state_machine.samples import seeds
from tests.support.state_machine.state_fields import DERIVED, StateComparison
from tests.support.state_machine.tenant_logs import ContestedLog, TenantLog

from raftq.core.machine import Machine
from raftq.core.tasks import tombstones
from raftq.protocol import limits
from raftq.protocol.commands import Command
from raftq.protocol.operations import LOGGED
from raftq.protocol.replies import Done, Leased, Rejected, Settled, Swept
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.protocol.wire.entries import decode_entry, encode_entry
from raftq.selftest.memory_spill import SpilledInMemory

ENTRIES = 150
USUAL_SEEDS = range(50)
TENANT_SEEDS = range(20)
EMPTY_BETWEEN_ENTRIES = {
    "Feeds.emitted",
    "Table.became_ready",
    "Table.events",
    "Table.finished",
    "Table.history_events",
    "Table.lapsed",
    "Table.written",
    "TaskStore._staged_ids",
}


def is_success(reply):
    match reply:
        case Settled():
            return any(not item.error_code for item in reply.items)
        case Leased():
            return bool(reply.leases)
        case Swept():
            return bool(reply.tasks)
        case Done():
            return reply.is_changed
    return not isinstance(reply, Rejected)


class Replicas:
    def __init__(self, seed):
        self._rng = random.Random(seed)
        lay_out(self._rng.randrange(2))
        self.running, self.reloaded = Machine(), Machine(spill=SpilledInMemory)
        self.comparison = StateComparison()
        self.succeeded = set()
        self._index = 0

    def apply(self, raw, reload_chance):
        self._index += 1
        applied, other = (x.apply(raw, self._index) for x in (self.running, self.reloaded))
        assert applied.rejected is None and applied.errors == 0, applied.replies
        replies = [*map(self.running.answer, applied.replies)]
        assert replies == [*map(self.reloaded.answer, other.replies)]
        assert effects_of(applied) == effects_of(other)
        assert self.running.state_hash == self.reloaded.state_hash
        keyed = {key.place for key in decode_entry(raw).idempotency_keys}
        for place, command in enumerate(applied.commands):
            # A command with a key may have got the stored response of another one.
            if place not in keyed and is_success(replies[place]):
                self.succeeded.add(type(command))
        if self._rng.random() < reload_chance:
            lay_out(self._rng.randrange(2))
            self.reloaded = Machine.load(self.reloaded.dump(), spill=SpilledInMemory)
            self.compare()

    def compare(self):
        self.comparison.check(self.running, self.reloaded)
        self.running.check_invariants()
        self.reloaded.check_invariants()


def run_log(seed):
    """Return the types of the commands that succeeded, and some values of each field."""
    with pytest.MonkeyPatch.context() as patch:
        restore_layout(patch)
        if seed % 2:  # Only the reloaded replica spills.
            patch.setattr(limits, "SPILLED_BYTES_MIN", 1)
            patch.setattr(tombstones, "PER_CHUNK", 1)
        log, replicas = GeneratedLog(seed, patch), Replicas(seed)
        replicas.compare()
        for _ in range(ENTRIES):
            replicas.apply(log.next_entry(replicas.running), reload_chance=0.25)
        for raw in log.last_entries(replicas.running):
            replicas.apply(raw, reload_chance=0.03)
        replicas.compare()
    return replicas.succeeded, replicas.comparison.values


run_log_once = cache(run_log)


@cache
def run_tenant_log(seed):
    """Return how many tasks were parked at the upgrade, and some values of each field."""
    with pytest.MonkeyPatch.context() as patch:
        restore_layout(patch)
        for name in ("PARKED_PER_TURN", "PARKED_PER_COMMAND_MAX", "DUE_PER_ENTRY_MAX"):
            patch.setattr(limits, name, [2, getattr(limits, name)][seed % 2])
        log, replicas = (ContestedLog if seed % 5 > 2 else TenantLog)(seed), Replicas(seed)
        machine = replicas.running

        def apply(version, commands, reload_chance):
            wall_at_ms = (machine.wall_now_ms or START_AT_MS) + log.step_ms()
            released = range(seed % 3, len(commands), 2) if wall_at_ms % 3 else ()
            entry = encode_entry(version, log.step_ms(), wall_at_ms, commands, (), [*released])
            replicas.apply(entry, reload_chance)

        for _ in range(25):
            apply(Since.TENANT_LIMITS - 1, log.released_commands(Play(machine).scene()), 0.2)
        parked = sum(status.parked for status in machine.settings().limits)
        apply(ENTRY_VERSION, [], 1)
        apply(ENTRY_VERSION, log.first_commands(), 1)
        for _ in range(50):
            apply(ENTRY_VERSION, log.commands(Play(machine).scene()), 0.3)
    return parked, replicas.comparison.values


@pytest.mark.parametrize("seed", seeds(6, max(len(TENANT_SEEDS), examples(20)), pytest.mark.slow))
def test_reloaded_replica_equals_the_running_one_with_backlogs_behind_limits(seed):
    run_tenant_log(seed)


@pytest.mark.slow
def test_many_logs_with_backlogs_are_upgraded_with_parked_tasks():
    assert sum(run_tenant_log(seed)[0] > 0 for seed in TENANT_SEEDS) >= len(TENANT_SEEDS) // 3


@pytest.mark.parametrize("seed", seeds(10, max(len(USUAL_SEEDS), examples(50)), pytest.mark.slow))
def test_reloaded_replica_equals_the_running_one(seed):
    (run_log_once if seed in USUAL_SEEDS else run_log)(seed)


@pytest.mark.slow
def test_every_command_succeeds_in_some_log():
    succeeded = set().union(*[run_log_once(seed)[0] for seed in USUAL_SEEDS])
    assert [kind for kind in {*LOGGED, *get_args(Command)} if kind not in succeeded] == []


@pytest.mark.slow
def test_every_field_is_restored_or_declared_as_derived():
    """A field that has one value in all logs would compare equal even if a snapshot omitted it."""
    logs = [run_log_once(seed)[1] for seed in USUAL_SEEDS]
    logs += [run_tenant_log(seed)[1] for seed in TENANT_SEEDS]
    fields = set().union(*logs)
    assert not DERIVED.keys() - fields, "these declarations are obsolete"
    compared = {field for field in fields if not isinstance(DERIVED.get(field), str)}
    restored = {field for values in logs for field in values if len(values[field]) > 1}
    assert compared - restored == EMPTY_BETWEEN_ENTRIES


@pytest.mark.parametrize("seed", range(examples(12)))
def test_first_entry_after_an_upgrade_aligns_a_replica_with_an_old_snapshot(seed, monkeypatch):
    restore_layout(monkeypatch)
    log, replicas = GeneratedLog(seed, monkeypatch, version=10), Replicas(seed)
    for _ in range(ENTRIES // 2):
        replicas.apply(log.next_entry(replicas.running), reload_chance=0)
    replicas.reloaded = Machine.load(replicas.reloaded.dump())
    log.version = ENTRY_VERSION
    for _ in range(10):
        replicas.apply(log.next_entry(replicas.running), reload_chance=0)
        replicas.compare()


def test_comparison_names_a_field_that_a_snapshot_omits():
    running = Machine()
    running._table.feeds.live_bytes = 7
    with pytest.raises(AssertionError, match=r"table\.feeds\.live_bytes is 7, but 0"):
        StateComparison().check(running, Machine.load(running.dump()))
