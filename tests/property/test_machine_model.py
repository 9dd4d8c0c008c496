"""The state machine against a slow, obvious model, with any commands, times and snapshots."""

from collections.abc import Sequence
from random import Random

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,  # pyright: ignore[reportUnknownVariableType]
)
from msgspec.structs import replace
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.comparison import TIGHT, Pair, lay_out, restore_layout
from tests.support.state_machine.machines import effects_of, entry, task_id
from tests.support.state_machine.model import feeds, queries, steps, topics
from tests.support.state_machine.samples import example_counts, seeds
from tests.support.state_machine.tenant_logs import ContestedLog, TenantLog

from raftq.core.machine import Machine
from raftq.core.queues import fair_line
from raftq.protocol import limits
from raftq.protocol.commands import (
    Cancel,
    Command,
    Confirm,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    Lease,
    RecalledTask,
    RecallTasks,
)
from raftq.protocol.fields import OnConflict, OnParentFailure, TaskState
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.topics import Bind, Publish
from raftq.protocol.values import ReleaseResults, SetResult, SetValue
from raftq.protocol.wire.entries import EntryIdempotencyKey


def entries_of(theme: str) -> st.SearchStrategy[list[Command]]:
    """Return entries whose tasks are related to each other."""
    commands = some.commands_about(some.tasks_with(some.THEMES[theme]))
    return st.lists(commands, min_size=2, max_size=6)


THEMES = {theme: entries_of(theme) for theme in some.THEMES}
_OFTEN = [some.OF_TOPICS[Bind], some.OF_TOPICS[Publish], some.commands] * 3
THEMES["topics"] = st.lists(
    some.weighted(*some.OF_TOPICS.values(), *_OFTEN), min_size=2, max_size=6
)
_WITH_HISTORY = [
    *some.OF_HISTORY.values(),
    some.recalls,
    some.OF_TOPICS[SetValue],
    some.deaths,
    *[some.commands] * 5,
]
THEMES["history"] = st.lists(some.weighted(*_WITH_HISTORY), min_size=2, max_size=6)
THEMES |= {name: st.lists(each, min_size=2, max_size=6) for name, each in some.DURABLE.items()}
plain_entries = st.lists(
    st.one_of(some.plain_commands, some.plain_commands, some.founding), max_size=5
)
lease_steps = st.sampled_from([0, 0, 0, 1, 99, 1_000, 2_400])
wall_steps = st.sampled_from(
    [0, 0, 0, 1, 400, 2_000, -1_000, 10_000, limits.RESULT_RETENTION_MS, "due", "due", "too early"]
)


def loaded(machine: Machine, which: int) -> Machine:
    """Return a copy made by dump and load, and check that it dumps the same bytes."""
    lay_out(which)
    dumped = list(machine.dump())
    copy = Machine.load(dumped)
    differ = [pair for pair in zip(dumped, copy.dump(), strict=True) if pair[0] != pair[1]]
    assert not differ, [[msgspec.msgpack.decode(each) for each in pair] for pair in differ]
    return copy


set_first = some.weighted(
    some.key_limits, some.key_limits, some.task_limits, some.queue_settings, some.settings
)


class Comparison(RuleBasedStateMachine):
    """Two replicas and the model get the same entries."""

    def __init__(self) -> None:
        super().__init__()
        self.pair = Pair()
        self.theme = "everything"

    @initialize(
        theme=st.sampled_from([*some.DURABLE, *THEMES]), drawn=st.lists(set_first, max_size=5)
    )
    def set_up(self, theme: str, drawn: list[Command]) -> None:
        """Choose the focus of the run, and configure some queues and keys."""
        self.theme = theme
        self.pair.apply(drawn, 0, 0)

    @rule(data=st.data(), lease_ms=lease_steps, wall_ms=wall_steps)
    def commands(self, data: st.DataObject, lease_ms: int, wall_ms: int | str) -> None:
        """Apply an entry of several commands."""
        self.apply(data.draw(THEMES[self.theme]), lease_ms, wall_ms)

    def apply(
        self,
        drawn: list[Command],
        lease_ms: int,
        wall_ms: int | str,
        marks: Sequence[EntryIdempotencyKey] = (),
    ) -> None:
        """Apply an entry of commands with placeholders."""
        pair = self.pair
        if isinstance(wall_ms, str):  # Just when something falls due, or a millisecond before.
            due_at_ms = pair.model.next_wall_due_at_ms() or 0
            wall_ms = max(0, due_at_ms - pair.wall_at_ms - (wall_ms == "too early"))
        scene = pair.scene()
        pair.apply([scene.command(each) for each in drawn], lease_ms, wall_ms, marks)

    @rule(data=st.data(), lease_ms=lease_steps)
    def repeated_commands(self, data: st.DataObject, lease_ms: int) -> None:
        """Apply commands with idempotency keys from a small set, so that most are retries."""
        drawn = data.draw(THEMES[self.theme])
        places = data.draw(st.sets(st.integers(0, len(drawn) - 1), min_size=1))
        marks = [EntryIdempotencyKey(place, *data.draw(some.marks)) for place in sorted(places)]
        self.apply(drawn, lease_ms, 0, marks)

    @rule(data=st.data(), lease_ms=lease_steps)
    def more_commands(self, data: st.DataObject, lease_ms: int) -> None:
        """Apply more commands, because the interesting cases need many."""
        self.apply(data.draw(THEMES[self.theme]), lease_ms, 0)

    @rule(
        drawn=st.lists(
            st.one_of(some.plain_commands, some.plain_commands, some.founding), max_size=5
        ),
        lease_ms=lease_steps,
    )
    def plain_commands(self, drawn: list[Command], lease_ms: int) -> None:
        """Apply an entry of commands about tasks without options."""
        self.apply(drawn, lease_ms, 0)

    @rule(
        command=some.commands,
        position=st.integers(0, 10_000),
        damage=st.integers(1, 255),
        cut=st.booleans(),
    )
    def damaged_entry(self, command: Command, position: int, damage: int, cut: bool) -> None:
        """Corrupt an entry. If it is rejected, nothing changes."""
        whole = bytearray(entry(command, wall_at_ms=self.pair.wall_at_ms))
        position %= len(whole)
        if cut:
            del whole[position:]
        else:
            whole[position] ^= damage
        try:
            decoded = msgspec.msgpack.decode(bytes(whole), type=list[msgspec.Raw])
        except msgspec.MsgspecError, UnicodeDecodeError:
            decoded = None
        replicas = self.pair.replicas
        before = [(each.state_hash, each.content_hash()) for each in replicas]
        trial = [loaded(each, which) for which, each in enumerate(replicas)]
        first, second = (each.apply(bytes(whole), self.pair.index + 1) for each in trial)
        assert effects_of(first) == effects_of(second) and first.errors == 0, first
        if first.rejected is None:  # The damage made another valid entry: leave it at that.
            assert decoded is not None
            return
        assert first.replies == []
        assert [(each.state_hash, each.content_hash()) for each in trial] == before

    @rule(which=st.integers(0, 1))
    def snapshot(self, which: int) -> None:
        """Replace one replica by what its snapshot holds."""
        old = self.pair.replicas[which]
        self.pair.replicas[which] = loaded(old, which)

    @invariant()
    def replicas_are_equal(self) -> None:
        first, second = self.pair.replicas
        first.check_invariants()
        second.check_invariants()
        assert first.state_hash == second.state_hash
        assert first.content_hash() == second.content_hash()

    @invariant()
    def queries_match_the_model(self) -> None:
        machine, model = self.pair.replicas[0], self.pair.model
        for number in range(1, some.NUMBERS + 1):
            task = model.find(task_id(number))
            expected = None if task is None else model.status(task)
            found = machine.task(task_id(number))
            if found is not None:
                found = replace(found, cause=None)  # The model does not compute the cause.
            assert found == expected, f"task: the machine {found}, the model {expected}"
            if task is not None:
                assert machine.steps(task.new.id) == steps.listed(task)
                feed = machine.feeds.by_sequence.get(task.number)
                expected = (feeds.latest(task.feed), task.feed_notes) if task.feed else None
                assert (feed and (feed.latest, feed.notes)) == expected
            was_forgotten = machine.was_forgotten(task_id(number))
            evicted = model.world.forgotten_ids + [each.new.id for each in model.world.tombstones]
            assert was_forgotten == (task_id(number) in evicted)
        assert machine.queues() == [each.name for each in model.world.queues if not each.is_deleted]
        for queue in (*some.QUEUES, "check"):
            assert self.pair.queue_seen(queue) == model.queue_status(queue)
            assert machine.ready_count(queue) == model.ready_count(queue)
            shown = machine.queue_limits(queue)
            assert shown.overrides == queries.overrides(model.world, queue)
            assert shown.backlogs == queries.backlogs(model.world, queue)
        assert machine.settings() == model.settings()
        assert machine.bindings.rows() == [x for _, x in sorted(model.world.bindings.items())]
        for key in "uvw":
            kept = machine.values.get(key, machine.wall_now_ms)
            value = topics.value_of(model.world, key)
            # Conditional writes still see a released result, but only the history has its value.
            assert (kept and kept.value) == (value if key in model.world.values else None)
            assert machine.values.exists(key, machine.wall_now_ms) == (value is not None)
        assert machine.schedules.statuses() == model.schedule_list().schedules

    @invariant()
    def what_is_due_next_is_known(self) -> None:
        machine, model = self.pair.replicas[0], self.pair.model
        assert machine.next_lease_deadline_ms() == model.next_lease_deadline_ms()
        due_at_ms = model.next_wall_due_at_ms()
        armed_at_ms = machine.next_wall_due_at_ms()
        assert due_at_ms is None or (armed_at_ms is not None and armed_at_ms <= due_at_ms)

    def teardown(self) -> None:
        """Lease all remaining tasks, and compare their order with the model's."""
        for turn in range(4 * self.pair.agrees):
            self.pair.apply([Lease(["a", "b"], 4, 1_000, "end", f"end-{turn}")], 0, 0)


# Long entries find the most bugs. Hypothesis shrinks a failing example before showing it.
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@pytest.mark.timeout(max(900, 3 * examples(200)))  # Shrinking a failing example takes minutes.
@example_counts(sample=100, total=200)
def test_state_machine_matches_the_model(
    max_examples: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in TIGHT.items():
        monkeypatch.setattr(limits, name, value)
    restore_layout(monkeypatch)
    run_state_machine_as_test(
        Comparison,
        settings=settings(max_examples=max_examples, stateful_step_count=40, deadline=None),
    )


@pytest.mark.parametrize(
    "seed",
    [
        *seeds(20, examples(120)),
        pytest.param(1083, id="credit"),
        pytest.param(950, id="unused gate"),
    ],
)
@pytest.mark.parametrize("kind", [TenantLog, ContestedLog])
def test_backlogs_behind_limits_match_the_model(kind, seed, monkeypatch) -> None:
    monkeypatch.setattr(limits, "PARKED_PER_TURN", [2, 3, 100][seed % 3])
    if seed % 4 < 2:  # Otherwise so few keys hardly ever close a round.
        monkeypatch.setattr(fair_line, "SPARE_TURNS", 0)
    restore_layout(monkeypatch)
    log, comparison = kind(seed), Comparison()
    pair = comparison.pair
    pair.apply(log.first_commands(), 0, 0)
    for number in range(50):
        pair.apply(log.commands(pair.scene()), log.step_ms(), log.step_ms())
        if number % 5 == 0:
            comparison.snapshot(1)
        comparison.replicas_are_equal()
        comparison.queries_match_the_model()
        comparison.what_is_due_next_is_known()


def test_released_result_matches_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    restore_layout(monkeypatch)
    comparison = Comparison()
    comparison.pair.apply([SetResult("u", 0, b""), ReleaseResults(0, 6)], 0, 0)
    comparison.queries_match_the_model()


def test_recalled_parent_of_a_cancelled_child_matches_the_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    restore_layout(monkeypatch)
    comparison, parent = Comparison(), task_id(1)
    pair = comparison.pair
    pair.apply([Enqueue("a", [NewTask(parent, b"")]), Cancel([parent])], 0, 0)
    recalled = RecalledTask(parent, 1, "a", TaskState.CANCELLED, None)
    pair.apply([RecallTasks([], [recalled])], 0, limits.RESULT_RETENTION_MS)
    assert not pair.replicas[0].was_forgotten(parent)
    child = NewTask(task_id(2), b"", options=TaskOptions(depends_on=[parent]))
    pair.apply([Enqueue("a", [child])], 0, 0)
    comparison.queries_match_the_model()
    pair.apply([], 0, limits.RECALL_MS)
    assert pair.replicas[0].was_forgotten(parent)
    comparison.queries_match_the_model()


def test_task_replaced_by_its_own_child_is_evicted_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in TIGHT.items():
        monkeypatch.setattr(limits, name, value)
    restore_layout(monkeypatch)
    pair = Pair()
    child = TaskOptions(
        unique_key="u",
        on_conflict=OnConflict.REPLACE,
        depends_on=[task_id(1)],
        on_parent_failure=OnParentFailure.RUN,
    )
    others = [NewTask(task_id(each), b"") for each in (3, 4)]
    first = NewTask(task_id(1), b"", options=TaskOptions(unique_key="u"))
    pair.apply([Enqueue("a", [first, *others])], 0, 0)
    pair.apply([Enqueue("a", [NewTask(task_id(2), b"", options=child)])], 0, 0)
    pair.apply([Cancel([task_id(each)]) for each in (3, 2, 4)], 0, 0)
    pair.apply([], 0, limits.RETRY_MEMORY_MS)  # One more task has finished than may be kept.
    known = [each for each in range(1, 5) if pair.model.find(task_id(each))]
    assert known == [each for each in range(1, 5) if pair.replicas[0].task(task_id(each))]
    assert known == [2, 3, 4]


@pytest.mark.parametrize("seed", range(20))
def test_two_phase_tasks_with_one_unique_key_match_the_model(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore_layout(monkeypatch)
    choice, comparison = Random(seed).choice, Comparison()
    for number in range(3, 50):
        within_ms = choice([0, 1_000, 1_000])
        options = TaskOptions(
            unique_key="u",
            on_conflict=choice(list(OnConflict)),
            unique_ms=choice([0, 0, 1_500]),
            confirm_within_ms=within_ms,
            check_queue=choice([None, "check"]) if within_ms else None,
        )
        part = EnqueuePart(choice("ab"), [NewTask(task_id(number), b"", options=options)])
        ids = [task_id(number - choice(range(3)))]
        lease = Lease(["a", "check"], 1, 1_000, "w", str(number))
        enqueues: list[Command] = [Enqueue(part.queue, part.tasks), EnqueueFollowUps([part])]
        others: list[Command] = [Confirm(ids), Cancel(ids), lease]
        comparison.pair.apply([choice(enqueues), choice(others)], 400, choice([0, 600]))
        comparison.snapshot(1)
        comparison.replicas_are_equal()
        comparison.queries_match_the_model()
