"""`raftq host`: set up a cluster on one host, and add more hosts to it."""

import pwd
import re
import shlex
import socket
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.host_directory import SETTINGS_FILE, HostDirectory, address_of, create, write_files
from raftq.cli.options import AsJson, Commands, CommonOptions, Timeout
from raftq.client import AsyncClient
from raftq.common.addresses import parse_address
from raftq.common.paths import expand_home
from raftq.protocol.limits import MEMBERS_MAX
from raftq.protocol.replies import ClusterStatus

app = Commands(help="Set up one host, and grow it to three.")
_DEFAULT_DIRECTORY: Final = Path("/etc/raftq")
_IMAGE_UID: Final = 10001
_ALREADY_SET_UP: Final = 'this host is already set up; see "Reset a host" in the manual'
_Directory = Annotated[Path, typer.Option(help="The configuration directory.")]
_Compose = Annotated[
    bool,
    typer.Option("--compose", envvar="RAFTQ_COMPOSE", help="Compose runs the node, not systemd."),
]


@app.command()
def init(
    host: Annotated[str, typer.Argument(help="The name or IP address that other machines use.")],
    directory: _Directory = _DEFAULT_DIRECTORY,
    compose: _Compose = False,
    as_json: AsJson = False,
) -> None:
    """Create the settings, certificates and tokens of a new cluster with one node.

    Run it as root, and only on the first host. It never replaces an existing configuration.
    """
    directory, host = expand_home(directory).absolute(), _checked_host(host)
    for path in [directory / SETTINGS_FILE, *directory.glob("*.toml"), directory / "ca.key"]:
        if path.exists():
            output.abort(f"{path} exists", _ALREADY_SET_UP, output.EXIT_FAILED)
    try:
        create(directory, host, _IMAGE_UID if compose else pwd.getpwnam("raftq").pw_uid)
    except KeyError:  # From `getpwnam`.
        output.abort("the user raftq does not exist", "run deploy/systemd/install.sh first")
    except ValueError as error:
        output.abort(str(error))
    fields = {
        "start": _start_command(directory, "n1", compose),
        "addresses": str(directory / "app" / _url_file(compose)),
        "dashboard": f"https://{address_of(host, 'http')}/",
        "dashboard_token": str(directory / "dashboard.token"),
    }
    output.print_result(fields, fields, as_json)


@app.command()
def add(
    hosts: Annotated[
        list[str] | None, typer.Argument(help="The new hosts' names or IP addresses.")
    ] = None,
    directory: _Directory = _DEFAULT_DIRECTORY,
    compose: _Compose = False,
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Add hosts to this host's cluster, and print what to copy and run for each one.

    The cluster keeps serving, and each new node starts to vote when it has caught up. For a host
    that is already a member, the command only writes its archive again. Without hosts, it only
    updates the members' addresses in this host's files.
    """
    directory = expand_home(directory).absolute()
    hosts = [_checked_host(host) for host in hosts or []]
    by_hand = "docs/operating/members.md shows how to add a node to any other setup"
    if not (directory / SETTINGS_FILE).exists():
        output.abort(f"`raftq host init` has not set up {directory}", by_hand)

    async def body(client: AsyncClient) -> dict[str, list[str]]:
        own, cluster = HostDirectory(directory), await client.cluster()
        if all(node.id != own.node_id for node in cluster.nodes):
            output.abort(f"this host's node {own.node_id} is not a member", "use another host")
        members = _members_with(cluster, hosts, own.cluster_setting)
        added = [node for node, host in members.items() if host in hosts and node != own.node_id]
        files = {f"{members[node]}.tar": own.archive(node, members) for node in added}
        files |= own.member_files(own.node_id, members)
        for node in added:
            await client.add_member(node, address_of(members[node], "peer"))
        write_files(directory, files)
        return {
            members[node]: _setup_commands(directory, node, members[node], compose)
            for node in added
        }

    try:
        commands = CommonOptions(str(directory / "admin" / _url_file(compose)), timeout).run(body)
    except ValueError as error:
        output.abort(f"no host was added: {error}", by_hand)
    lines = [f"Updated the addresses in {directory}. Update any copies of its `app` directory too."]
    for host, (copy, *rest) in commands.items():
        lines += [
            "",
            "On this host:",
            f"    {copy}",
            f"On {host}, as root in the application's directory:",
        ]
        lines += [f"    {command}" for command in rest]
    if commands:
        lines += ["", "Then run `raftq host add` on any other older hosts, and `raftq doctor`."]
    output.print_result({"commands": commands}, "\n".join(lines), as_json)


def _checked_host(text: str) -> str:
    """Return the normalized host, or exit if it is local to this machine or does not resolve."""
    host = text.strip("[]").lower()
    is_local = host == "localhost"
    with suppress(ValueError):
        is_local = ip_address(host).is_loopback or ip_address(host).is_unspecified
    if is_local:
        output.abort(f"other machines cannot reach a host as {text}", "use its name or address")
    try:
        socket.getaddrinfo(host, None)
    except (OSError, UnicodeError):
        output.abort(f"cannot resolve {text!r}", "use a DNS name or an IP address, without a port")
    return host


def _members_with(cluster: ClusterStatus, hosts: list[str], cluster_setting: str) -> dict[str, str]:
    """Return the host of each member by node id, with unused ids for the `hosts` that are new."""
    members = {node.id: parse_address(node.peer_address)[0] for node in cluster.nodes}
    for node in cluster.nodes:
        if node.peer_address != address_of(members[node.id], "peer"):
            raise ValueError(f"{node.id} is at {node.peer_address}, which is not the default port")
    new_hosts = [host for host in dict.fromkeys(hosts) if host not in members.values()]
    if hosts and len(members) + len(new_hosts) < 3:
        output.abort("two nodes stop if either one fails", "name enough hosts to have three")
    if len(members) + len(new_hosts) > MEMBERS_MAX:
        output.abort(f"a cluster has at most {MEMBERS_MAX} members")
    # The `cluster` setting still lists a removed host, which could return and claim a reused id.
    known_ids = " ".join([cluster_setting, *(f"{node}=" for node in members)])
    used_numbers = re.findall(r"\bn(\d+)=", known_ids)  # For example, "3" from "n3=host:port".
    next_number = max(map(int, used_numbers), default=0) + 1
    return members | {f"n{number}": host for number, host in enumerate(new_hosts, next_number)}


def _url_file(compose: bool) -> str:
    return "compose.url" if compose else "cluster.url"


def _setup_commands(directory: Path, node: str, host: str, compose: bool) -> list[str]:
    """Return the shell commands that copy a node's archive to its host, unpack it and start it."""
    target = f"[{host}]" if ":" in host else host  # scp needs brackets around an IPv6 address.
    ca_key, parent = shlex.quote(f"{directory}/ca.key"), shlex.quote(str(directory.parent))
    return [
        shlex.join(["scp", f"{directory}/{host}.tar", f"{target}:"]),
        f"if [ -e {ca_key} ]; then echo '{_ALREADY_SET_UP}'; "
        f"else tar -xf ~/{host}.tar -C {parent} && rm ~/{host}.tar; fi",
        _start_command(directory, node, compose),
    ]


def _start_command(directory: Path, node: str, compose: bool) -> str:
    if compose:
        return "docker compose up --detach"
    names = sorted(path.stem.removeprefix("worker-") for path in directory.glob("worker-*.env"))
    workers = "".join(f" raftq-worker@{name}" for name in names)
    return f"systemctl enable --now raftqd@{node} raftq-backup.timer{workers}"
