"""`raftq host`: set up a cluster on one host, add more hosts to it, and change a host later."""

import os
import pwd
import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.commands.host_certificates import renew, replace_ca
from raftq.cli.commands.host_move import move
from raftq.cli.hosts.directory import SETTINGS_FILE, HostDirectory, address_of, create, write_files
from raftq.cli.hosts.nodes import hosts_at_default_ports, is_any_node_running
from raftq.cli.hosts.options import (
    DEFAULT_DIRECTORY,
    Compose,
    Directory,
    changing_host,
    checked_host,
    scp_command,
    url_file,
)
from raftq.cli.inputs.options import AsJson, Commands, CommonOptions, Timeout
from raftq.client import AsyncClient
from raftq.common.paths import expand_home
from raftq.protocol.limits import MEMBERS_MAX
from raftq.protocol.replies import ClusterStatus

app = Commands(help="Set up, grow and change hosts.")
_IMAGE_UID: Final = 10001
_ALREADY_SET_UP: Final = (
    "this host is already set up; `raftq host move` changes its address and `raftq host renew` its "
    'certificate; only "Reset a host" in the manual starts afresh, and it deletes the tasks'
)
_NOT_EXTRACTED: Final = (
    'this host is already set up; "Reset a host" in the manual deletes its tasks'
)
_RESTORE_PAGE: Final = 'see "Restore after losing the host" in the manual'


@app.command()
def init(
    host: Annotated[
        str, typer.Argument(description="The name or IP address that other machines use.")
    ],
    keep_credentials: Annotated[
        bool,
        typer.Option(
            "--keep-credentials",
            description="Reuse the CA, tokens and settings that you have restored into the "
            "directory.",
        ),
    ] = False,
    directory: Directory = DEFAULT_DIRECTORY,
    compose: Compose = False,
    as_json: AsJson = False,
) -> None:
    """Create the settings, certificates and tokens of a new cluster with one node.

    Run it as root, and only on the first host. It never replaces an existing configuration,
    except with --keep-credentials after the loss of all hosts.
    """
    directory, host = expand_home(directory).absolute(), checked_host(host)
    for path in [directory / SETTINGS_FILE, *directory.glob("*.toml"), directory / "ca.key"]:
        if path.exists() and not keep_credentials:
            advice = f"{_ALREADY_SET_UP}; for restored credentials, pass --keep-credentials"
            output.abort(f"{path} exists", advice, output.EXIT_FAILED)
    try:
        user = None if compose else pwd.getpwnam("raftq")
    except KeyError:
        output.abort("the user raftq does not exist", "run deploy/systemd/install.sh first")
    node_uid = _IMAGE_UID if user is None else user.pw_uid
    if keep_credentials:
        with changing_host(directory, _RESTORE_PAGE) as saved:
            _require_lost_cluster(saved, compose)
            saved.make_first_host(host, node_uid)
            if user is not None:  # The archive may come from a host with other ids.
                os.chown(directory, -1, user.pw_gid)
    else:
        try:
            create(directory, host, node_uid)
        except ValueError as error:
            output.abort(str(error))
    fields = {
        "start": _start_command(directory, "n1", compose),
        "addresses": url_file(directory, "app", compose),
        "dashboard": f"https://{address_of(host, 'http')}/",
        "dashboard_token": str(directory / "dashboard.token"),
    }
    output.print_result(fields, fields, as_json)


@app.command()
def add(
    hosts: Annotated[
        list[str] | None, typer.Argument(description="The new hosts' names or IP addresses.")
    ] = None,
    directory: Directory = DEFAULT_DIRECTORY,
    compose: Compose = False,
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Add hosts to this host's cluster, and print what to copy and run for each one.

    The cluster keeps serving, and each new node starts to vote when it has caught up. For a host
    that is already a member, the command only writes its archive again. Without hosts, it only
    updates the members' addresses in this host's files.
    """
    directory = expand_home(directory).absolute()
    hosts = [checked_host(host) for host in hosts or []]
    by_hand = "docs/operating/members.md shows how to add a node to any other setup"
    if not (directory / SETTINGS_FILE).exists():
        output.abort(f"`raftq host init` has not set up {directory}", by_hand)

    async def body(client: AsyncClient) -> dict[str, list[str]]:
        own, cluster = HostDirectory(directory), await client.cluster()
        if all(node.id != own.node_id for node in cluster.nodes):
            output.abort(f"this host's node {own.node_id} is not a member", "use another host")
        members = _members_with(cluster, hosts, own.members)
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
        commands = CommonOptions(url_file(directory, "admin", compose), timeout).run(body)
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


app.command()(move)
app.command()(renew)
app.command("replace-ca")(replace_ca)


def _require_lost_cluster(saved: HostDirectory, compose: bool) -> None:
    """Exit if a node with the saved credentials answers, since clients would use both clusters."""
    # compose.url leads to this machine's container instead of the host that saved the credentials.
    url_files = {url_file(saved.path, "admin", is_mapped) for is_mapped in (False, compose)}
    if output.run(lambda: is_any_node_running(url_files)):
        output.abort(
            "a node with these credentials is still running, so this would create a second cluster",
            'if a majority is left, see "Replace one of three hosts" in the manual; otherwise, '
            "stop every node first",
            output.EXIT_CONFLICT,
        )


def _members_with(
    cluster: ClusterStatus, hosts: list[str], listed: Iterable[str]
) -> dict[str, str]:
    """Return the host of each member by node id, with unused ids for the `hosts` that are new."""
    members = hosts_at_default_ports(cluster)
    new_hosts = [host for host in dict.fromkeys(hosts) if host not in members.values()]
    if hosts and len(members) + len(new_hosts) < 3:
        output.abort("two nodes stop if either one fails", "name enough hosts to have three")
    if len(members) + len(new_hosts) > MEMBERS_MAX:
        output.abort(f"a cluster has at most {MEMBERS_MAX} members")
    # The `cluster` setting still lists a removed host, which could return and claim a reused id.
    used_numbers = re.findall(r"\bn(\d+)\b", " ".join([*listed, *members]))
    next_number = max(map(int, used_numbers), default=0) + 1
    return members | {f"n{number}": host for number, host in enumerate(new_hosts, next_number)}


def _setup_commands(directory: Path, node: str, host: str, compose: bool) -> list[str]:
    """Return the shell commands that copy a node's archive to its host, unpack it and start it."""
    ca_key, parent = shlex.quote(f"{directory}/ca.key"), shlex.quote(str(directory.parent))
    return [
        scp_command(f"{directory}/{host}.tar", host),
        f"if [ -e {ca_key} ]; then echo '{_NOT_EXTRACTED}'; "
        f"else tar -xf ~/{host}.tar -C {parent} && rm ~/{host}.tar; fi",
        _start_command(directory, node, compose),
    ]


def _start_command(directory: Path, node: str, compose: bool) -> str:
    if compose:
        return "docker compose up --detach"
    names = sorted(path.stem.removeprefix("worker-") for path in directory.glob("worker-*.env"))
    workers = "".join(f" raftq-worker@{name}" for name in names)
    return f"systemctl enable --now raftqd@{node} raftq-backup.timer{workers}"
