"""Mutations of the rules that span Raft groups. Each names the rule that must catch it."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, cast

from msgspec import structs

from raftq.client.consuming import group_leases
from raftq.client.consuming.group_leases import GroupLeases
from raftq.client.consuming.isolation import Isolation
from raftq.client.groups import by_task, settings, spreading
from raftq.client.groups.directory import Directory
from raftq.core.commands import group_rules, groups
from raftq.protocol.commands import Checkpoint
from raftq.protocol.errors import OutcomeUnknown, UnavailableError
from raftq.protocol.groups import CopySettings
from raftq.selftest.patching import Patch, original
from raftq.selftest.simulation.mutations import durable_work, task_model
from raftq.selftest.simulation.mutations.mutation import (
    Inside,
    Mutation,
    around,
    replaces,
    returning,
)
from raftq.worker import Worker


@replaces(spreading, "_send_impatiently")
async def _moves_after_unknown_outcome(
    directory: Inside, group: Inside, send: Callable[[float], Awaitable[object]]
) -> object:
    try:
        return await send(2.0)
    except (UnavailableError, OutcomeUnknown):
        directory.failed(group)
        return None


@around(GroupLeases, "_update_sources")
def _skips_last_group(update: Inside, leases: Inside) -> None:
    wanted = leases._wanted_sources
    leases._wanted_sources = lambda: dict(sorted(wanted().items())[:2])
    update(leases)
    leases._wanted_sources = wanted


def _slot_per_group() -> list[Patch]:
    lease = cast("Callable[..., Awaitable[object]]", original(GroupLeases, "lease"))

    async def lease_more(leases: Inside, demand: Inside) -> object:
        demand.count = max(demand.count, len(leases._sources))
        return await lease(leases, demand)

    def free_slots(worker: Inside) -> int:
        return len(worker._spread._prepared) + cast(int, worker._concurrency) - len(worker._running)

    return [(GroupLeases, "lease", lease_more), (Worker, "_free_slots", free_slots)]


def _copies_to(selects: Callable[[Inside], bool]) -> Callable[[], list[Patch]]:
    def chosen(directory: Directory) -> list[Inside]:
        return [each for each in directory.all[1:] if selects(each)]

    return lambda: [(settings, "_unretired", chosen)]


@around(groups, "_spread_queue")
def _last_copy_wins(spread_queue: Inside, table: Inside, command: Inside) -> object:
    if type(command) is CopySettings:
        table.groups.revisions.pop(command.spread.queue, None)
    return spread_queue(table, command)


@replaces(groups, "_retire")
def _retires_with_tasks(table: Inside) -> bool:
    table.groups.is_retired = True
    return True


@around(group_rules, "_check_in_extra_group")
def _retired_takes_tasks(check: Inside, table: Inside, command: object) -> object:
    real, table.groups = table.groups, structs.replace(table.groups, is_retired=False)
    rejection = check(table, command)
    table.groups = real
    return rejection


@around(by_task, "names_extra_group")
def _steps_go_home(names_extra_group: Inside, call: object) -> object:
    return not isinstance(call, Checkpoint) and names_extra_group(call)


def _with_groups(name: str, rule: str) -> Mutation:
    """Return a mutation of durable work that the checks of spread work must catch too."""
    known = durable_work.MUTATIONS[name]
    return _mutation(f"with groups, {known.summary}", known.patches, "group-work-hosts", rule)


def _mutation(
    summary: str, patches: Callable[[], Iterable[Patch]], scenario: str, rule: str
) -> Mutation:
    return Mutation(summary, patches, (scenario,), rule=rule)


MUTATIONS: Final[dict[str, Mutation]] = {
    "group-of-id": _mutation(
        "the home group creates a task whose id names another group",
        lambda: returning(group_rules, "_check_in_home_group", None),
        "group-answers",
        "id-twice",
    ),
    "group-after-unknown": _mutation(
        "a producer moves to another group after an unknown outcome",
        _moves_after_unknown_outcome,
        "group-answers",
        "enqueued-twice",
    ),
    "group-keys": _mutation(
        "an extra group accepts a task with a unique key",
        lambda: returning(group_rules, "home_option", None),
        "group-hosts",
        "not-at-home",
    ),
    "group-turns": _mutation(
        "a worker leases from only two groups", _skips_last_group, "group-hosts", "not-drained"
    ),
    "group-slots": _mutation(
        "a worker runs a task for each group", _slot_per_group, "group-hosts", "over-slots"
    ),
    "group-lease-timeout": _mutation(
        "a group that is down keeps a worker's slots",
        lambda: [(group_leases, "TURN_SECONDS", 60.0)],
        "group-outage",
        "group-stalls-others",
    ),
    "group-avoidance": _mutation(
        "producers keep choosing a group that is down",
        lambda: returning(Directory, "failed", None),
        "home-outage",
        "group-stalls-others",
    ),
    "group-isolation": _mutation(
        "a crashed task waits for an outcome that a failed group cannot record",
        lambda: returning(Isolation, "shorten", None),
        "group-suspect",
        "group-stalls-others",
    ),
    "group-pause": _mutation(
        "a change of settings reaches only the first extra group",
        _copies_to(lambda group: group.number == 1),
        "group-settings",
        "leased-while-paused",
    ),
    "group-revision": _mutation(
        "a late copy of settings replaces a newer one",
        _last_copy_wins,
        "group-settings",
        "settings-differ",
    ),
    "group-joining": _mutation(
        "a change of settings skips a group that is joining",
        _copies_to(lambda group: group.holds_tasks),
        "group-joins",
        "settings-differ",
    ),
    "group-retire-empty": _mutation(
        "a group is retired with unfinished tasks",
        _retires_with_tasks,
        "group-retires",
        "left-in-retired",
    ),
    "group-retire-closed": _mutation(
        "a retired group accepts new tasks",
        _retired_takes_tasks,
        "group-retires",
        "left-in-retired",
    ),
    "group-tokens": _mutation(
        "every group counts its fencing tokens from zero",
        lambda: returning(groups, "first_token", 0),
        "group-hosts",
        "foreign-token",
    ),
    "group-resume": _with_groups("resume", "workflow-outcome"),
    "group-join": _mutation(
        "with groups, a task does not wait for its parents",
        task_model.MUTATIONS["parents-gate"].patches,
        "group-work-hosts",
        "early-join",
    ),
    "group-step-once": _with_groups("step-once", "step-twice"),
    "group-spawn": _with_groups("step-children", "children-twice"),
    "group-signal": _with_groups("early-signal", "durable-stuck"),
    "group-step-routing": _mutation(
        "a step is sent to the home group", _steps_go_home, "group-work-hosts", "durable-stuck"
    ),
    "group-batch-outcomes": _with_groups("batch-outcomes", "batch-outcome"),
    "group-batch-split": _with_groups("batch-split", "batch-outcome"),
}
