"""The commands that list, join and retire groups, and that share the settings of spread queues."""

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import settings
from raftq.core.state.table import Table
from raftq.protocol import limits
from raftq.protocol.commands import GroupCommand, SetQueue
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.groups import (
    CopySettings,
    GroupTable,
    JoinGroup,
    PreferLeader,
    PutGroup,
    RetireGroup,
    SpreadQueue,
    SpreadSettings,
)
from raftq.protocol.options import QueueChanges, QueueSettings
from raftq.protocol.placement import first_token
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.wire import codec


def execute(table: Table, command: GroupCommand) -> Done | Rejected:
    """Apply a command. Each handler returns whether it changed the state, or its rejection."""
    outcome: bool | Rejected
    match command:
        case PutGroup():
            outcome = _put_group(table, command)
        case JoinGroup():
            outcome = _join(table, command)
        case RetireGroup():
            outcome = _retire(table)
        case SpreadQueue():
            outcome = _spread_queue(table, command)
        case PreferLeader():
            outcome = table.groups.preferred_leader != command.node
            table.groups.preferred_leader = command.node
    if isinstance(outcome, Rejected):
        return outcome
    if outcome:
        table.mix(crc32c(codec.encode(command)))
        table.work += 20
    return Done(outcome, table.index)


def group_table(table: Table) -> GroupTable:
    groups = table.groups
    return GroupTable(
        groups.number,
        groups.installation,
        [groups.extra[number] for number in sorted(groups.extra)],
        [
            SpreadSettings(name, revision, table.queues[name].settings, table.history_ms.get(name))
            for name, revision in sorted(groups.revisions.items())
        ],
        groups.is_retired,
        groups.preferred_leader,
    )


def _conflict(text: str) -> Rejected:
    return Rejected(Conflict.code, text)


def _put_group(table: Table, command: PutGroup) -> bool | Rejected:
    groups, new = table.groups, command.group
    if groups.number:
        return _conflict(f"this is group {groups.number}; connect to the home group")
    if groups.installation not in ("", command.installation):
        return _conflict("the group belongs to another installation")
    if new.cluster_id == table.cluster_id:
        return _conflict("these are the home group's addresses; start a new cluster for the group")
    old = groups.extra.get(new.number)
    if old == new:
        return False
    others = [each for each in groups.extra.values() if each.number != new.number]
    if old != command.replaces or any([each.cluster_id == new.cluster_id for each in others]):
        return _conflict("another command has changed the list of groups; run this one again")
    groups.installation = command.installation
    groups.extra[new.number] = new
    return True


def _join(table: Table, command: JoinGroup) -> bool | Rejected:
    groups = table.groups
    if (groups.installation, groups.number) == (command.installation, command.number):
        return False
    if groups.installation:
        return _conflict(f"this cluster is already group {groups.number} of an installation")
    # Tasks, schedules and bindings all create a queue.
    if table.queues or table.last_sequence or table.values.by_key:
        return _conflict("this cluster has been used; a new group needs empty data directories")
    groups.installation, groups.number = command.installation, command.number
    table.last_token = first_token(command.number)
    return True


def _retire(table: Table) -> bool | Rejected:
    groups = table.groups
    if not groups.number:
        return _conflict("only an extra group can be retired")
    if left := table.live_tasks:
        return _conflict(
            f"group {groups.number} has unfinished or dead tasks ({left}); wait for its workers, "
            "and retry or discard the dead ones"
        )
    was_retired, groups.is_retired = groups.is_retired, True
    return not was_retired


def _spread_queue(table: Table, command: SpreadQueue) -> bool | Rejected:
    groups, new = table.groups, command.spread
    is_copy = type(command) is CopySettings
    if is_copy and not groups.number:
        return _conflict("only an extra group takes copies of settings")
    revision = groups.revisions.get(new.queue)
    if revision is not None and not (is_copy and new.revision > revision):
        return False
    if revision is None and len(groups.revisions) >= limits.SPREAD_QUEUES_MAX:
        text = f"{limits.SPREAD_QUEUES_MAX} queues are spread already; delete one of them"
        return Rejected(InvalidRequest.code, text)
    known = table.queues.get(new.queue)
    own_settings = QueueSettings() if known is None else known.settings
    kept = new.settings if groups.number else own_settings
    if kept.concurrency or kept.rate or new.queue in table.expiring_queues:
        return _conflict(
            f"queue {new.queue} cannot be spread, because it has a concurrency, a rate or an "
            "expiry; remove that setting with `raftq queue set`"
        )
    if table.limiter.overrides_in(new.queue):
        return _conflict(
            f"queue {new.queue} cannot be spread, because a task in it has an override; "
            "`raftq queue show` lists them"
        )
    changes = QueueChanges()
    if groups.number:
        changes = QueueChanges(**structs.asdict(new.settings), history_ms=new.history_ms)
    stored = settings.change_settings(table, SetQueue(new.queue, changes))
    if isinstance(stored, Rejected):
        return stored
    groups.revisions[new.queue] = new.revision if groups.number else 1
    return True
