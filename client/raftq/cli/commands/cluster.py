"""`raftq cluster`: show the cluster and change its membership."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Annotated

import typer
from msgspec.structs import replace

from raftq.cli import output
from raftq.cli.checks.survey import finding_text, in_group, survey
from raftq.cli.inputs.options import Addresses, AsJson, Commands, Group, GroupOptions, Timeout
from raftq.cli.output.terminal import Toned
from raftq.cli.output.typer_internals import PlainGroup
from raftq.client import AsyncClient, RaftqError, UnavailableError
from raftq.protocol.replies import ClusterStatus, NodeStatus
from raftq.protocol.upgrades import nodes_behind


class _SubcommandFirst(PlainGroup):
    """Reads `raftq cluster -a ADDRESS remove n1` as `raftq cluster remove -a ADDRESS n1`.

    The subcommand would otherwise not receive the option, and act on the default cluster.
    """

    def parse_args(self, ctx: typer.Context, args: list[str]) -> list[str]:  # type: ignore[override]  # Typer's own context is one
        with_value = {
            name
            for parameter in self.params
            for name in parameter.opts
            if not getattr(parameter, "is_flag", False)
        }
        index = 0
        while index < len(args) and args[index].startswith("-") and args[index] != "--":
            index += 2 if args[index] in with_value else 1
        if index < len(args) and args[index] in self.commands:
            args = [args[index], *args[:index], *args[index + 1 :]]
        return super().parse_args(ctx, args)


app = Commands(
    cls=_SubcommandFirst,
    help="Show the cluster and change its membership.",
    invoke_without_command=True,
    no_args_is_help=False,
)
_MEMBER_SECONDS = 2.0
_FIELDS = ("cluster_id", "node", "leader", "term", "commit_index", "applied_index", "state_hash")
_COLUMNS = ("id", "role", "native", "http", "peer", "version")


@app.callback()
def default(
    context: typer.Context,
    address: Annotated[
        str, typer.Option("--address", "-a", envvar="RAFTQ_ADDRESSES", hidden=True)
    ] = "",
    timeout: Annotated[str, typer.Option(hidden=True)] = "10s",
    as_json: Annotated[bool, typer.Option("--json", hidden=True)] = False,
    group: Annotated[int | None, typer.Option(ge=0, hidden=True)] = None,
) -> None:
    """Without a subcommand, run `raftq cluster status`, which is the name that the help shows."""
    if context.invoked_subcommand is None:
        common = GroupOptions(address, timeout, as_json, group)
        common.run(lambda client: status(client, common))


@app.command()
async def status(client: AsyncClient, common: GroupOptions) -> None:
    """Show the nodes, the leader and the log position of the answering node.

    Exits with status 4 if there is no leader.
    """
    try:
        cluster = await _with_nodes_behind(client, await client.cluster())
    except UnavailableError as error:
        reasons = [] if common.group else (await survey(common.address)).findings
        if len(reasons) < 2:
            raise
        lines = "".join(f"\n  {reason.text}" for reason in reasons)
        raise type(error)(f"no node answers:{lines}") from None
    _show(cluster, as_json=common.as_json)
    for finding in [in_group(x, common.group) if common.group else x for x in cluster.findings]:
        if not (common.as_json and finding.is_note):
            output.notify(finding_text(finding))
    if not cluster.findings:  # Older nodes report no findings.
        for node in cluster.nodes:
            if node.trouble:
                output.notify(f"{node.id}: {node.trouble}")
    if cluster.leader is None:
        output.notify(f"this is the view of {cluster.node} only; `raftq doctor` asks every node")
        raise typer.Exit(output.EXIT_UNAVAILABLE)


async def _with_nodes_behind(client: AsyncClient, cluster: ClusterStatus) -> ClusterStatus:
    """Return the status with findings about the nodes that run an outdated version.

    A node cannot report that it is outdated itself, so the members of other versions are asked.
    """
    own_version = next((node.version for node in cluster.nodes if node.id == cluster.node), "")
    findings = list(cluster.findings)
    for node in cluster.nodes:
        if node.reachable and node.version != own_version:
            with suppress(RaftqError):
                findings += nodes_behind(await client.member(node.id, timeout=_MEMBER_SECONDS))
    return replace(cluster, findings=list(dict.fromkeys(findings)))


@app.command()
async def add(
    client: AsyncClient,
    common: GroupOptions,
    node: Annotated[str, typer.Argument(metavar="ID", description="The new node's id.")],
    peer_address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", description="Its peer address.")
    ],
) -> None:
    """Add a node, or change a member's address.

    The node becomes a voter when it has caught up. The command is idempotent.
    """
    await _change(
        client, common, lambda: client.add_member(node, peer_address), f"{node} is a member"
    )


@app.command()
async def remove(
    client: AsyncClient,
    common: GroupOptions,
    node: Annotated[str, typer.Argument(metavar="ID", description="The member's id.")],
    if_member: Annotated[
        bool, typer.Option("--if-member", description="Succeed even if the node is not a member.")
    ] = False,
) -> None:
    """Remove a member, which stops its process.

    The request is rejected if the leader could not reach a quorum of the remaining voters.
    """
    members = [member.id for member in (await client.cluster()).nodes]
    if node not in members and not if_member:
        text = f"{node} is not a member; the members are {', '.join(members)}"
        output.abort(text, code=output.EXIT_NOT_FOUND)
    await _change(client, common, lambda: client.remove_member(node), f"{node} is not a member")


@app.command("transfer-leader")
async def transfer_leader(
    client: AsyncClient,
    common: GroupOptions,
    node: Annotated[
        str | None,
        typer.Argument(metavar="[ID]", description="The new leader. Defaults to any voter."),
    ] = None,
) -> None:
    """Transfer leadership to another voter."""
    await _change(client, common, lambda: client.transfer_leadership(node), "the same node leads")


@app.command("reset-time")
async def reset_time(client: AsyncClient, common: GroupOptions) -> None:
    """Reset the cluster's wall time after its nodes' clocks were ahead."""
    await _change(client, common, client.reset_time, "the cluster's time is not ahead")


@app.command("resolve-dispute")
def resolve_dispute(
    node: Annotated[str, typer.Argument(metavar="ID", description="The node whose state wins.")],
    address: Addresses = "",
    timeout: Timeout = "60s",
    as_json: AsJson = False,
    group: Group = None,
) -> None:
    """End a dispute about the state by rebuilding the other nodes from one.

    `raftq doctor` suggests the node. The others keep a copy of their old files inside their data
    directories, and no acknowledged log entry is dropped. The command is idempotent.
    """
    advice = {"commit_timeout": "the nodes continue on their own; `raftq doctor` shows their state"}
    common = GroupOptions(address, timeout, as_json, group)
    common.advice.update(advice)
    cluster = common.run(lambda client: client.resolve_dispute(node))
    _show(cluster, as_json=as_json)
    output.notify(f"the state of {node} has won")
    for member in cluster.nodes:
        if not member.reachable:
            output.notify(f"{member.id} is unreachable; it rebuilds itself when it returns")


async def _change(
    client: AsyncClient, common: GroupOptions, act: Callable[[], Awaitable[ClusterStatus]], why: str
) -> None:
    """Send a request and show the cluster. Report `why` if it is the same afterwards."""

    def summary(cluster: ClusterStatus) -> object:
        members = {node.id: (node.peer_address, node.is_voter) for node in cluster.nodes}
        return members, cluster.leader, cluster.time_ahead_ms

    before, after = await client.cluster(), await act()
    if summary(before) == summary(after):
        output.notify_unchanged(why)
    _show(after, as_json=common.as_json)


def _show(cluster: ClusterStatus, *, as_json: bool) -> None:
    fields = output.json_of(cluster)
    if as_json:
        output.print_json(fields)
        return
    shown = {name: fields[name] for name in _FIELDS}
    output.print_fields(shown | {"leader": cluster.leader or Toned("none", "bad")})
    print()
    nodes = cluster.nodes
    rows = [
        (x.id, _role(x), x.native_address, x.http_address, x.peer_address, x.version) for x in nodes
    ]
    output.print_table(_COLUMNS, rows, drop=("http", "peer", "version"))


def _role(node: NodeStatus) -> Toned:
    if not node.reachable:
        return Toned("unreachable", "bad")
    return Toned(node.role if node.is_voter else "learner", "warning" if node.trouble else "plain")
