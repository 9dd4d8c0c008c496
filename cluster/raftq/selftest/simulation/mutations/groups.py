"""Mutations of the rules that span Raft groups. Each names the rule that must catch it."""

from collections.abc import Awaitable, Callable
from typing import cast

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
from raftq.selftest.patching import Inside, Patch, around, replaces, returning, wrapping
from raftq.selftest.simulation.mutations.mutation import mutation
from raftq.worker import Worker


@mutation(
    "group-after-unknown",
    "a producer moves to another group after an unknown outcome",
    "group-answers",
    rule="enqueued-twice",
)
@replaces(spreading, "_send_impatiently")
async def _moves_after_unknown_outcome(
    directory: Inside, group: Inside, send: Callable[[float], Awaitable[object]]
) -> object:
    try:
        return await send(2.0)
    except UnavailableError, OutcomeUnknown:
        directory.failed(group)
        return None


@mutation("group-turns", "a worker leases from only two groups", "group-hosts", rule="not-drained")
@around(GroupLeases, "_update_sources")
def _skips_last_group(update: Inside, leases: Inside) -> None:
    wanted = leases._wanted_sources
    leases._wanted_sources = lambda: dict(sorted(wanted().items())[:2])
    update(leases)
    leases._wanted_sources = wanted


@mutation("group-slots", "a worker runs a task for each group", "group-hosts", rule="over-slots")
def _slot_per_group() -> list[Patch]:
    async def lease_more(lease: Inside, leases: Inside, demand: Inside) -> object:
        demand.count = max(demand.count, len(leases._sources))
        return await lease(leases, demand)

    def free_slots(worker: Inside) -> int:
        return len(worker._spread._prepared) + cast(int, worker._concurrency) - len(worker._running)

    return [wrapping(GroupLeases, "lease", lease_more), (Worker, "_free_slots", free_slots)]


def _copies_to(selects: Callable[[Inside], bool]) -> list[Patch]:
    def chosen(directory: Directory) -> list[Inside]:
        return [each for each in directory.all[1:] if selects(each)]

    return [(settings, "_unretired", chosen)]


@mutation(
    "group-revision",
    "a late copy of settings replaces a newer one",
    "group-settings",
    rule="settings-differ",
)
@around(groups, "_spread_queue")
def _last_copy_wins(spread_queue: Inside, table: Inside, command: Inside) -> object:
    if type(command) is CopySettings:
        table.groups.revisions.pop(command.spread.queue, None)
    return spread_queue(table, command)


@mutation(
    "group-retire-empty",
    "a group is retired with unfinished tasks",
    "group-retires",
    rule="left-in-retired",
)
@replaces(groups, "_retire")
def _retires_with_tasks(table: Inside) -> bool:
    table.groups.is_retired = True
    return True


@mutation(
    "group-retire-closed",
    "a retired group accepts new tasks",
    "group-retires",
    rule="left-in-retired",
)
@around(group_rules, "_check_in_extra_group")
def _retired_takes_tasks(check: Inside, table: Inside, command: object) -> object:
    real, table.groups = table.groups, structs.replace(table.groups, is_retired=False)
    rejection = check(table, command)
    table.groups = real
    return rejection


@mutation(
    "group-early-pause",
    "a group runs follow-ups before it has their queue's settings",
    "group-new-queue",
    rule="follow-up-early",
)
def _runs_early_follow_ups() -> list[Patch]:
    return returning(group_rules, "pause_queues_without_settings", None)


@mutation(
    "group-early-follow-up",
    "a group rejects follow-ups until it has their queue's settings",
    "group-new-queue",
    rule="follow-up-stuck",
)
def _rejects_early_follow_ups() -> list[Patch]:
    return returning(group_rules, "_may_precede_settings", False)


@mutation(
    "group-step-routing",
    "a step is sent to the home group",
    "group-work-hosts",
    rule="durable-stuck",
)
@around(by_task, "names_extra_group")
def _steps_go_home(names_extra_group: Inside, call: object) -> object:
    return not isinstance(call, Checkpoint) and names_extra_group(call)


@mutation(
    "group-of-id",
    "the home group creates a task whose id names another group",
    "group-answers",
    rule="id-twice",
)
def _group_of_id() -> list[Patch]:
    return returning(group_rules, "_check_in_home_group", None)


@mutation(
    "group-keys",
    "an extra group accepts a task with a unique key",
    "group-hosts",
    rule="not-at-home",
)
def _group_keys() -> list[Patch]:
    return returning(group_rules, "home_option", None)


@mutation(
    "group-lease-timeout",
    "a group that is down keeps a worker's slots",
    "group-outage",
    rule="group-stalls-others",
)
def _group_lease_timeout() -> list[Patch]:
    return [(group_leases, "TURN_SECONDS", 60.0)]


@mutation(
    "group-avoidance",
    "producers keep choosing a group that is down",
    "home-outage",
    rule="group-stalls-others",
)
def _group_avoidance() -> list[Patch]:
    return returning(Directory, "failed", None)


@mutation(
    "group-isolation",
    "a crashed task waits for an outcome that a failed group cannot record",
    "group-suspect",
    rule="group-stalls-others",
)
def _group_isolation() -> list[Patch]:
    return returning(Isolation, "shorten", None)


@mutation(
    "group-pause",
    "a change of settings reaches only the first extra group",
    "group-settings",
    rule="leased-while-paused",
)
def _group_pause() -> list[Patch]:
    return _copies_to(lambda group: group.number == 1)


@mutation(
    "group-joining",
    "a change of settings skips a group that is joining",
    "group-joins",
    rule="settings-differ",
)
def _group_joining() -> list[Patch]:
    return _copies_to(lambda group: group.holds_tasks)


@mutation(
    "group-tokens",
    "every group counts its fencing tokens from zero",
    "group-hosts",
    rule="foreign-token",
)
def _group_tokens() -> list[Patch]:
    return returning(groups, "first_token", 0)
