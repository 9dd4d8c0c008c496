"""`python -m raftq.kubernetes COMMAND`. Each command imports only what it needs."""

import argparse
import os
import sys
from datetime import UTC, datetime
from pathlib import Path

from raftq.common.interpreter import module_command
from raftq.common.paths import expand_home
from raftq.kubernetes.api import KubernetesApi, KubernetesError
from raftq.protocol.errors import RaftqError


def _claim_volume(options: argparse.Namespace) -> None:
    from raftq.kubernetes.volume import claim_volume

    members = dict(member.split("=") for member in os.environ["RAFTQ_CLUSTER"].split(","))
    node, directory = os.environ["RAFTQ_NODE_ID"], expand_home(os.environ["RAFTQ_DATA_DIR"])
    claim_volume(KubernetesApi(), options.config_map, node, members, directory)


def _await_quorum(options: argparse.Namespace) -> None:
    from raftq.kubernetes.quorum import await_quorum

    await_quorum(KubernetesApi(), os.environ["RAFTQ_NODE_ID"], options.members)


def _setup(options: argparse.Namespace) -> None:
    """Create the missing tokens, and also the certificates unless the operator supplies a CA."""
    import msgspec

    from raftq.kubernetes.credentials import Plan, ensure_certificates, ensure_tokens

    api, now = KubernetesApi(), datetime.now(UTC)
    plan = msgspec.json.decode(options.plan, type=Plan)
    trusted = options.ca.read_bytes() if options.ca else ensure_certificates(api, plan, now)
    ensure_tokens(api, plan, trusted, now)


def _add_group(options: argparse.Namespace) -> None:
    """Add a Raft group, or finish adding it. This is idempotent, so the chart can repeat it.

    Unlike `raftq group add`, it never reopens a draining group.

    Raises:
        ValueError: Another group has this number.
    """
    from raftq.client import Client
    from raftq.protocol.groups import GroupState

    with Client(timeout=60) as client:
        entry = client.groups().entry(options.number)
        if entry is not None and set(entry.addresses).isdisjoint(options.addresses.split(",")):
            raise ValueError(
                f"group {options.number} already exists at {','.join(entry.addresses)}; choose a "
                "number that no group has ever had"
            )
        if entry is None or entry.state is GroupState.JOINING:
            entry = client.add_group(options.addresses, number=options.number)
        print(f"group {options.number} is {entry.state}")


def _backup(options: argparse.Namespace) -> None:
    """Only the charts of earlier releases run this command."""
    flags = [f"--keep={options.keep}", f"--timeout={options.timeout}"]
    flags += ["--history"] if options.history else []
    command = [*module_command("raftq"), "backup", "take", *flags, "--", options.directory]
    os.execv(command[0], command)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m raftq.kubernetes", allow_abbrev=False)
    commands = parser.add_subparsers(required=True)
    command = commands.add_parser("claim-volume", help="Check or create a node's data directory.")
    command.add_argument("config_map")
    command.set_defaults(run=_claim_volume)
    command = commands.add_parser("await-quorum", help="Wait until this node may stop.")
    command.add_argument("members", nargs="+")
    command.set_defaults(run=_await_quorum)
    command = commands.add_parser("setup", help="Create and renew certificates and tokens.")
    command.add_argument("plan", help="The Secrets, as JSON.")
    command.add_argument("--ca", type=Path, help="The CA of certificates from another issuer.")
    command.set_defaults(run=_setup)
    command = commands.add_parser("add-group", help="Add a Raft group unless it is listed.")
    command.add_argument("number", type=int)
    command.add_argument("addresses")
    command.set_defaults(run=_add_group)
    command = commands.add_parser("backup", help="Take a backup, and delete the oldest ones.")
    command.add_argument("directory", type=Path)
    command.add_argument("--keep", type=int, required=True)
    command.add_argument("--timeout", required=True)
    command.add_argument("--history", action="store_true")
    command.set_defaults(run=_backup)
    return parser


def main(arguments: list[str]) -> int:
    options = _parser().parse_args(arguments)
    try:
        options.run(options)
    except (KubernetesError, RaftqError, OSError, ValueError) as error:
        print(f"raftq: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
