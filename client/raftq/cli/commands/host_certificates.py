"""`raftq host renew` and `raftq host replace-ca`."""

import sys
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.hosts.ca_replacement import (
    NEW_CA_FILE,
    CaReplacement,
    Phase,
    PhaseBlocked,
    create_new_ca,
    has_switched,
    trusted_cas,
)
from raftq.cli.hosts.certificates import certificates_in, hosts_in
from raftq.cli.hosts.directory import CERTIFICATE_FILE, HostDirectory, write_files
from raftq.cli.hosts.nodes import HostNodes, hosts_of
from raftq.cli.hosts.options import (
    DEFAULT_DIRECTORY,
    Compose,
    Directory,
    changing_host,
    scp_command,
    url_file,
)
from raftq.cli.inputs.options import AsJson, CommonOptions, Timeout, Yes, option
from raftq.client.arguments.times import seconds
from raftq.protocol.replies import ClusterStatus, PeerCertificates

_BY_HAND: Final = "docs/operating/security.md has the steps for any other setup"
_NOTICE_PERIOD: Final = timedelta(days=365)
_NOT_LOADED: Final = "read the node's log, and repeat the command"


def renew(
    name: Annotated[
        list[str] | None,
        option("HOST", "Another name or IP address at which clients reach the node. Repeatable."),
    ] = None,
    directory: Directory = DEFAULT_DIRECTORY,
    compose: Compose = False,
    timeout: Timeout = "1m",
    as_json: AsJson = False,
) -> None:
    """Give this host's node a new certificate and key, without a restart.

    The certificate keeps the names of the previous one, and is valid for as long as the CA.
    """
    with changing_host(directory, _BY_HAND) as host:
        files = host.certificate_files([text.strip("[]").lower() for text in name or []])
        nodes = HostNodes(url_file(host.path, "admin", compose), host.node_id, seconds(timeout))
        own = output.run(nodes.own)
        write_files(host.path, files)
    ((fingerprint, certificate),) = certificates_in(files[CERTIFICATE_FILE]).items()
    if own is None or own.certificates is None:
        output.notify(f"{host.node_id} loads the certificate within seconds, or at its next start")
    elif not output.run(lambda: nodes.wait_for_certificates(lambda x: x.own == fingerprint)):
        output.abort(
            f"{host.node_id} has not loaded the certificate", _NOT_LOADED, output.EXIT_FAILED
        )
    until = certificate.not_valid_after_utc
    fields = {"node": host.node_id, "names": hosts_in(certificate), "expires": f"{until:%Y-%m-%d}"}
    output.print_result(fields, fields | {"names": ", ".join(hosts_in(certificate))}, as_json)
    if until < datetime.now(UTC) + _NOTICE_PERIOD:
        output.notify("the CA expires then too; replace it with `raftq host replace-ca`")


def replace_ca(
    phase: Annotated[
        Phase, typer.Argument(metavar="PHASE", description="trust, switch or retire.")
    ],
    yes: Yes = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force", description="Skip the nodes that do not answer, as with an expired CA."
        ),
    ] = False,
    directory: Directory = DEFAULT_DIRECTORY,
    compose: Compose = False,
    timeout: Timeout = "1m",
    as_json: AsJson = False,
) -> None:
    """Replace the CA without an outage. Run each phase on every host before the next phase.

    `trust` adds the new CA, which the first host creates. `switch` gives the node a certificate
    of that CA. `retire` removes the old CA, and restarts the node to close its old connections.
    A phase changes nothing unless every node has finished the previous one, and can be repeated.
    """
    with changing_host(directory, _BY_HAND) as host:
        is_begun = (host.path / NEW_CA_FILE).exists()
        if not is_begun and phase is Phase.RETIRE and len(trusted_cas(host)) == 1:
            output.notify_unchanged("no replacement is in progress on this host")
            return
        if phase is not Phase.TRUST and has_switched(host):
            is_begun = True
        if not is_begun and phase is not Phase.TRUST:
            output.abort(
                f"{host.path / NEW_CA_FILE} is missing",
                f"copy it from another host, or begin anew with `{_phase_command(Phase.TRUST)}`",
            )
        common = CommonOptions(url_file(host.path, "admin", compose), timeout)
        nodes = HostNodes(common.address, host.node_id, seconds(timeout))
        statuses = common.run(nodes.of_all_groups)
        reports = _reports(statuses, may_skip=force or (is_begun and phase is Phase.TRUST))
        try:
            if not is_begun:
                create_new_ca(host, reports)
            replacement = CaReplacement(host)
            replacement.check(phase, reports)
        except PhaseBlocked as error:
            output.abort(str(error), error.advice, output.EXIT_CONFLICT)
        if phase is Phase.SWITCH and not yes:
            _confirm_clients(host)
        replacement.write(phase)

        def has_finished(node: PeerCertificates) -> bool:
            return replacement.has_finished(phase, node)

        own = statuses[host.node_id]
        if host.node_id in reports and not output.run(
            lambda: nodes.wait_for_certificates(has_finished, needs_leader=bool(own and own.leader))
        ):
            output.abort(
                f"{host.node_id} has not finished `{phase}`", _NOT_LOADED, output.EXIT_FAILED
            )
        if phase is Phase.RETIRE:
            replacement.finish()
    finished = {host.node_id, *(name for name, node in reports.items() if has_finished(node))}
    members = hosts_of(own) if own else host.members
    remaining = {name: members.get(name) for name in members | statuses if name not in finished}
    fields = {"phase": phase.value, "remaining": list(remaining)}
    output.print_result(fields, _next_steps(host, phase, remaining), as_json)


def _reports(
    statuses: Mapping[str, ClusterStatus | None], *, may_skip: bool
) -> dict[str, PeerCertificates]:
    """Return the certificates of the nodes, and exit if some are unknown, unless `may_skip`."""
    reports = {name: x.certificates for name, x in statuses.items() if x and x.certificates}
    if not may_skip and (unknown := sorted(statuses.keys() - reports.keys())):
        output.abort(
            f"cannot check the phase of {', '.join(unknown)}, so nothing was changed",
            "each node must answer and run raftq 0.4.0 or newer, so see `raftq doctor`; remove a "
            "node that is gone, and pass --force only if the CA has expired",
            output.EXIT_UNAVAILABLE,
        )
    return reports


def _confirm_clients(host: HostDirectory) -> None:
    question = (
        f"Clients that lack the new {host.path}/app/ca.crt will be cut off, and so will running "
        "clients before raftq 0.4.0 that have not been restarted with it"
    )
    if not sys.stdin.isatty():
        output.abort(question, "pass --yes if every client has that file")
    typer.confirm(f"{question}. Does every client have that file?", abort=True, err=True)


def _phase_command(phase: Phase) -> str:
    return f"raftq host replace-ca {phase}"


def _next_steps(host: HostDirectory, phase: Phase, remaining: Mapping[str, str | None]) -> str:
    """`remaining` maps each node that has not finished to its host, or None in another group."""
    lines = [f"{host.node_id} has finished `{phase}`."]
    others = [address for address in remaining.values() if address]
    if others and phase is Phase.TRUST:
        path = str(host.path / NEW_CA_FILE)
        lines += ["Copy the new CA to each host that lacks it:"]
        lines += [f"    {scp_command(path, address, path)}" for address in others]
    if others:
        lines += [f"Run this on {' and '.join(others)}:", f"    {_phase_command(phase)}"]
    if by_hand := [name for name, address in remaining.items() if not address]:
        lines += [f"Do this phase by hand for {', '.join(by_hand)}: {_BY_HAND}."]
    if remaining:
        return "\n".join(lines)
    copy = f"Copy {host.path}/app/ca.crt to the clients on other machines"
    lines += {
        Phase.TRUST: [
            f"{copy}. Then run this on each host:",
            f"    {_phase_command(Phase.SWITCH)}",
        ],
        Phase.SWITCH: ["Run this on one host at a time:", f"    {_phase_command(Phase.RETIRE)}"],
        Phase.RETIRE: [f"The CA is replaced. {copy} again, and save the credentials again."],
    }[phase]
    return "\n".join(lines)
