"""`raftq host move`: change the address of a host, with its certificate and its membership."""

import socket
from contextlib import suppress
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.hosts.directory import PORTS, HostDirectory, address_of, write_files
from raftq.cli.hosts.nodes import HostNodes, hosts_at_default_ports
from raftq.cli.hosts.options import (
    DEFAULT_DIRECTORY,
    Compose,
    Directory,
    changing_host,
    checked_host,
    url_file,
)
from raftq.cli.inputs.options import AsJson, CommonOptions, Timeout, option
from raftq.client import AsyncClient
from raftq.client.arguments.times import seconds
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import dial_blocking
from raftq.protocol.replies import ClusterStatus

_BY_HAND: Final = "docs/operating/members.md shows how to change an address in any other setup"
_PROBE_SECONDS: Final = 3


def move(
    address: Annotated[
        str, typer.Argument(metavar="HOST", description="This host's new name or address.")
    ],
    other: Annotated[
        list[str] | None,
        option("ID=HOST", "The new address of another host, if all have moved. Repeatable."),
    ] = None,
    force: Annotated[
        bool,
        typer.Option("--force", description="Accept an address that NAT forwards to this host."),
    ] = False,
    directory: Directory = DEFAULT_DIRECTORY,
    compose: Compose = False,
    timeout: Timeout = "1m",
    as_json: AsJson = False,
) -> None:
    """Give this host's node the host's new address. The node keeps its tasks.

    Run it once the address works. It updates the certificate, the settings and the URL files,
    restarts the node, and updates the member list. It can be repeated.
    """
    address, others = checked_host(address), _parse_others(other or [])
    # The container of the command line cannot see the host's interfaces.
    if not (force or compose or _is_assigned(address)):
        output.abort(
            f"{address} is not an address of this host",
            "configure it first, or pass --force if NAT forwards it to this host",
        )
    with changing_host(directory, _BY_HAND) as host:
        common = CommonOptions(url_file(host.path, "admin", compose), timeout)
        nodes = HostNodes(common.address, host.node_id, seconds(timeout))
        members = _moved_members(host, output.run(nodes.answers), address, others)
        write_files(host.path, host.moved_files(members))
        own = output.run(nodes.own)
        if own is None or not _advertises(own, address):
            host.request_restart()
    if not output.run(lambda: nodes.wait_for_own(lambda status: _advertises(status, address))):
        advice = "start or restart it, and repeat this command; its log says why it does not start"
        if compose:
            advice = f"check RAFTQ_PUBLISH in .env; {advice}"
        text = f"the files have the new address, but {host.node_id} does not serve at it"
        output.abort(text, advice, output.EXIT_UNAVAILABLE)
    if compose and not force and not _accepts_connections(address):
        output.notify(
            f"warning: this container cannot connect to {address_of(address, 'native')}, which a "
            "firewall can also cause\n  try it from another machine; if the address is wrong, run "
            "`raftq host move` with the right one"
        )
    answers = output.run(nodes.answers)
    moved = {answer.node for answer in answers if _advertises(answer, members.get(answer.node, ""))}
    remaining = [members[node] for node in others if node not in moved]

    async def update_member_list(client: AsyncClient) -> None:
        for node in (host.node_id, *others):
            await client.add_member(node, address_of(members[node], "peer"))

    if remaining:  # There may be no quorum before they have moved.
        text = f"Run `raftq host move` on {' and '.join(remaining)} too, with --other."
    else:
        advice = "if the other hosts have moved too, name them with --other"
        common.advice |= {"no_leader": advice, "outcome_unknown": advice}
        common.run(update_member_list)
        text = f"Update the copies of {host.path}/app on other machines."
    fields = {"node": host.node_id, "host": address, "remaining": remaining}
    output.print_result(fields, f"{host.node_id} is at {address}. {text}", as_json)


def _parse_others(specifications: list[str]) -> dict[str, str]:
    pairs = [specification.partition("=") for specification in specifications]
    if not all(node and host for node, _, host in pairs):
        output.abort("--other needs a node's id and its host, such as n2=10.0.1.2")
    return {node: checked_host(host) for node, _, host in pairs}


def _is_assigned(host: str) -> bool:
    """Return whether a name or address belongs to one of this machine's interfaces."""
    for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(address)
            return True
    return False


def _accepts_connections(host: str) -> bool:
    address = (host, PORTS["native"])
    with suppress(OSError), dial_blocking(address, ClientCredentials(), _PROBE_SECONDS):
        return True
    return False


def _moved_members(
    host: HostDirectory, answers: list[ClusterStatus], address: str, others: dict[str, str]
) -> dict[str, str]:
    """Return the host of each member after the move, or exit if the move is impossible."""
    members = hosts_at_default_ports(answers[0]) if answers else host.members
    for node in (host.node_id, *others):
        if node not in members:
            output.abort(f"{node} is not a member; the members are {', '.join(members)}")
    members = members | others | {host.node_id: address}
    if len(set(members.values())) < len(members):
        listed = ", ".join(f"{node}={name}" for node, name in members.items())
        output.abort(f"two members would have the same address: {listed}")
    return members


def _advertises(status: ClusterStatus, host: str) -> bool:
    """Return whether the node that sent a status gives clients an address on this host."""
    native = address_of(host, "native")
    return any(node.id == status.node and node.native_address == native for node in status.nodes)
