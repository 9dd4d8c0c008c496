"""`raftq group`: add, list, drain and retire the Raft groups of an installation."""

import sys
from collections.abc import Awaitable, Callable
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.checks.survey import GroupReport, best_leader, survey_groups
from raftq.cli.inputs.options import Commands, CommonOptions, Yes, group_client, option
from raftq.cli.output.terminal import Toned
from raftq.client import AsyncClient
from raftq.client.arguments.times import seconds
from raftq.protocol.groups import GroupEntry, GroupState
from raftq.protocol.placement import HOME

app = Commands(help="Add capacity with more Raft groups.")
Number = Annotated[int, typer.Argument(metavar="N", ge=0, description="The group's number.")]
_ADVICE: Final = {"outcome_unknown": "the command may be half done; run it again to finish it"}
_COLUMNS: Final = ("group", "state", "leader", "preferred", "unfinished", "addresses")


@app.command()
async def add(
    client: AsyncClient,
    common: CommonOptions,
    addresses: Annotated[
        str,
        typer.Argument(description="The native addresses of the new group, separated by commas."),
    ],
    force: Annotated[
        bool, typer.Option("--force", description="Accept the group after it or home was restored.")
    ] = False,
    number: Annotated[
        int | None,
        option("N", "A number that no group has ever had. A restored home group needs it."),
    ] = None,
) -> None:
    """Add a running, unused cluster as a group that shares the spread queues.

    Repeat the command to finish an interrupted one, to reopen a draining group or one that was
    retired with --force, or to update a group's addresses and settings. If groups share hosts, this
    group and the home group each get a preferred leader, unless they have one.
    """
    advice = _ADVICE | {"no_leader": "start the nodes of both groups, and run the command again"}
    common.advice.update(advice)
    entry = await _change(client, lambda: client.add_group(addresses, force=force, number=number))
    reports, chosen = await survey_groups(client, seconds(common.timeout)), dict[int, str]()
    involved = [report for report in reports if report.number in (HOME, entry.number)]
    for group in reversed(involved):
        if group.table and not group.preferred_leader and (node := best_leader(group, reports)):
            await client.group(group.number).prefer_leader(node)
            chosen[group.number] = group.preferred_leader = node
    lines = [f"group {number} prefers {node} as its leader" for number, node in chosen.items()]
    text = "it takes tasks of spread queues, and running programs find it by themselves"
    if entry.state is GroupState.DRAINING:
        text = "workers finish its tasks; run this command again to reopen it"
    _show(entry, "\n".join([text, *lines]), common.as_json)


@app.command("list")
async def list_groups(client: AsyncClient, common: CommonOptions) -> None:
    """Show each group's state, leader, preferred leader and unfinished tasks, including dead ones.

    The home group has the number 0. A retired group shows its tasks only while it is running. Exits
    with status 4 if another group does not answer.
    """
    reports = await survey_groups(client, seconds(common.timeout))
    errors = [report.error for report in reports if report.error]
    if common.as_json:
        output.print_json({"groups": [_fields(report) for report in reports]})
    else:
        output.print_table(_COLUMNS, [_row(report) for report in reports], drop=("addresses",))
        for error in errors:
            output.notify(
                f"raftq: {output.error_sentence(error)}\n  `raftq doctor` checks each node"
            )
    if errors:
        raise typer.Exit(output.exit_code(errors[0]))


@app.command()
async def drain(client: AsyncClient, common: CommonOptions, number: Number) -> None:
    """Stop sending new tasks to a group. Workers still run the tasks that it has."""
    common.advice.update(_ADVICE)
    entry = await _change(client, lambda: client.drain_group(number))
    text = f"when `raftq group list` shows no unfinished task, run `raftq group retire {number}`"
    _show(entry, "it takes no tasks" if entry.state is GroupState.RETIRED else text, common.as_json)


@app.command()
def retire(
    common: CommonOptions,
    number: Number,
    force: Annotated[
        bool, typer.Option("--force", description="Abandon a lost group and its tasks.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Close a drained group forever. It must have no unfinished or dead task."""
    if force and not yes:
        warning = f"any tasks in group {number} will never run"
        if not sys.stdin.isatty():
            output.abort(f"{warning}: pass --yes to confirm")
        typer.confirm(f"With --force, {warning}. Continue?", abort=True, err=True)
    if_down = "start the group's nodes; if it is lost, pass --force, which abandons its tasks"
    common.advice.update(_ADVICE, no_leader=if_down)
    entry = common.run(
        lambda client: _change(client, lambda: client.retire_group(number, force=force))
    )
    _show(entry, "stop its nodes once you no longer need its results and history", common.as_json)


@app.command()
async def prefer(
    client: AsyncClient,
    common: CommonOptions,
    number: Number,
    node: Annotated[str | None, typer.Argument(metavar="[ID]", description="A voter's id.")] = None,
    none: Annotated[bool, typer.Option("--none", description="Remove the preference.")] = False,
) -> None:
    """Name the member that leads a group whenever it has been healthy for a minute."""
    if none == (node is not None):
        output.abort("pass either a node's id or --none")
    group = await group_client(client, number, common.timeout)
    voters = [member.id for member in (await group.cluster()).nodes if member.is_voter]
    if node is not None and node not in voters:
        text = f"{node} is not a voter of group {number}; the voters are {', '.join(voters)}"
        output.abort(text, code=output.EXIT_NOT_FOUND)
    is_changed = await group.prefer_leader(node)
    text = f"group {number} prefers {node}, which leads once it has been healthy for a minute"
    if node is None:
        text = f"group {number} has no preferred leader"
    fields = {"group": number, "preferred_leader": node, "is_changed": is_changed}
    output.print_result(fields, text, common.as_json)
    if not is_changed and not common.as_json:
        output.notify_unchanged()


async def _change(client: AsyncClient, act: Callable[[], Awaitable[GroupEntry]]) -> GroupEntry:
    before = await client.groups()
    if (entry := await act()) in before.groups:
        output.notify(f"group {entry.number} was already {entry.state}")
    return entry


def _show(entry: GroupEntry, text: str, as_json: bool) -> None:
    fields = {"group": entry.number, "state": entry.state, "cluster_id": entry.cluster_id}
    line = f"group {entry.number} is {entry.state}; {text}"
    output.print_result(fields | {"addresses": entry.addresses}, line, as_json)


def _fields(group: GroupReport) -> dict[str, object]:
    return {
        "group": group.number,
        "state": group.state,
        "leader": group.leader,
        "preferred_leader": group.preferred_leader,
        "unfinished": group.unfinished,
        "addresses": group.addresses,
        "error": group.error and output.error_sentence(group.error),
    }


def _row(group: GroupReport) -> tuple[object, ...]:
    state = "home" if group.number == HOME else group.state
    leader = Toned("no answer", "bad") if group.error else group.leader
    addresses = ",".join(group.addresses)
    return group.number, state, leader, group.preferred_leader, group.unfinished, addresses
