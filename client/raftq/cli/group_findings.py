"""The findings of `raftq doctor` that concern how the groups of an installation fit together."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import structs

from raftq.cli import output
from raftq.cli.group_survey import GroupReport, best_leader, unfinished_in
from raftq.protocol.errors import RequestError
from raftq.protocol.groups import GroupState, GroupTable
from raftq.protocol.replies import Finding

UNAVAILABLE: Final = "group_unavailable"


def in_group(finding: Finding, number: int) -> Finding:
    """Name the group in a finding, and in the `raftq cluster` commands of its advice."""
    advice = re.sub(r"(`raftq cluster [^`]*)`", rf"\1 --group {number}`", finding.advice)
    prefix = f"group {number}: "
    return structs.replace(finding, text=prefix + finding.text.removeprefix(prefix), advice=advice)


def installation_findings(reports: Sequence[GroupReport]) -> Iterator[Finding]:
    for group in reports:
        for finding in (*_entry_findings(group, reports[0]), *_leader_findings(group, reports)):
            yield in_group(finding, group.number)


def _entry_findings(group: GroupReport, home: GroupReport) -> Iterator[Finding]:
    if (entry := group.entry) is None:
        return
    add = f"raftq group add {','.join(entry.addresses)}"
    retire = f"`raftq group retire {group.number}`"
    if entry.state is GroupState.RETIRED:
        yield from _abandoned_findings(group, add, retire)
        return
    if entry.state is GroupState.JOINING:
        yield Finding("group_joining", "it has not finished joining", f"`{add}`, or {retire}")
        return
    if group.error is not None:
        code = group.error.code if isinstance(group.error, RequestError) else UNAVAILABLE
        advice = "its tasks were not checked; start a majority of its nodes"
        yield Finding(code, output.error_sentence(group.error), advice * (code == UNAVAILABLE))
    if group.status is None or group.table is None or home.table is None:
        return
    is_draining = entry.state is GroupState.DRAINING
    if group.table.is_retired:
        drain = "" if is_draining else f"`raftq group drain {group.number}`, and then "
        text = f"it is retired, but the home group lists it as {entry.state}"
        yield Finding("group_retired", text, drain + retire)
        return
    if is_draining and group.unfinished is not None:
        text = f"it is draining, and has {output.counted(group.unfinished, 'task')} left"
        yield Finding("group_draining", text, f"when none is left: {retire}", is_note=True)
    if group.status.cluster_id != entry.cluster_id:
        yield Finding("group_restored", "it was restored from a backup", f"`{add} --force`")
        return  # That command also copies the settings.
    unlisted = ", ".join(sorted(set(group.addresses) - set(entry.addresses)))
    if unlisted and not is_draining:  # `group add` would open it again.
        yield Finding("group_moved", f"the home group does not list {unlisted}", f"`{add}`")
    copy = f"`{add}` copies them" + "; then drain the group again" * is_draining
    yield from _queue_findings(group, group.table, home.table, copy)


def _abandoned_findings(group: GroupReport, add: str, retire: str) -> Iterator[Finding]:
    if group.unfinished is not None:
        tasks = output.counted(group.unfinished, "task")
        text = f"it was retired by force, but is running; it has {tasks} that no worker will run"
        run = f"to run them: `{add}`, and then drain and retire it; otherwise stop its nodes"
        yield Finding("group_abandoned", text, run if group.unfinished else f"{retire} closes it")


def _queue_findings(
    group: GroupReport, own: GroupTable, home: GroupTable, copy: str
) -> Iterator[Finding]:
    for wanted in home.queues:
        # A missing copy is harmless: the group takes no tasks until a worker has copied it.
        if (held := own.spread(wanted.queue)) and not held.has_values_of(wanted):
            text = f"the settings of queue {wanted.queue} differ from those of the home group"
            if held.settings.paused != wanted.settings.paused:
                text += f": it is {'' if held.settings.paused else 'not '}paused here"
            yield Finding("group_settings", text, copy)
    for queue in group.queues or ():
        if home.spread(queue.queue) is None and (left := unfinished_in(queue)):
            tasks = output.counted(left, "task")
            text = f"queue {queue.queue} has {tasks} here, but the home group does not spread it"
            purge = f"raftq queue purge {queue.queue} --address {','.join(group.addresses)}"
            advice = f"start a worker that declares it in `spread`, or run `{purge}`"
            yield Finding("group_queue", text, advice)


def _leader_findings(group: GroupReport, reports: Sequence[GroupReport]) -> Iterator[Finding]:
    preferred, prefer = group.preferred_leader, f"raftq group prefer {group.number}"
    if group.status and preferred and preferred not in [node.id for node in group.status.nodes]:
        text = f"its preferred leader {preferred} is not a member"
        yield Finding("preferred_leader", text, f"`{prefer} --none`", is_note=True)
    # Only the later of two groups is asked to move.
    host, better = group.leader_host, best_leader(group, reports)
    earlier = [x.number for x in reports if x.leader_host == host and x.number < group.number]
    if host and earlier and better and group.hosts[better] != host:
        text = f"its leader shares the host {host} with the leader of group {earlier[0]}"
        yield Finding("leaders_share_host", text, f"`{prefer} {better}`", is_note=True)
