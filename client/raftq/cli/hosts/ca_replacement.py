"""The three phases in which the hosts of `raftq host` replace their CA without an outage.

Every node and client must trust the CA of every certificate that it meets. So all hosts first trust
both CAs, then switch to certificates of the new one, and only then retire the old one. A host
enters a phase only when every node reports that it has finished the previous one. The files are the
only state, so a phase that was interrupted can be repeated.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final

from raftq.cli.hosts.certificates import (
    BadCertificate,
    CertifiedKey,
    certificates_in,
    fingerprint,
    key_id,
    new_ca,
    pem_of,
    read_ca,
    to_pem,
)
from raftq.cli.hosts.directory import CA_FILES, HostDirectory, write_files
from raftq.protocol.replies import PeerCertificates

NEW_CA_FILE: Final = "new-ca.pem"
"""The new CA's certificate and key, which the operator copies from the first host to the others."""


class Phase(StrEnum):
    TRUST = "trust"
    SWITCH = "switch"
    RETIRE = "retire"


class PhaseBlocked(Exception):
    """Another node has not reached the required phase, or this host lacks the new CA."""

    def __init__(self, problem: str, advice: str) -> None:
        super().__init__(problem)
        self.advice: Final = advice


def trusted_cas(host: HostDirectory) -> list[str]:
    """Return the fingerprints of the CAs in the node's file."""
    return list(certificates_in(host.ca.certificate))


def create_new_ca(host: HostDirectory, nodes: Mapping[str, PeerCertificates]) -> None:
    """Write the file of the new CA, or raise PhaseBlocked if another host has created one."""
    own = set(trusted_cas(host))
    if ahead := _names(nodes, lambda node: not own.issuperset(node.trusted)):
        raise PhaseBlocked(
            f"a replacement is in progress, because another CA is trusted by {ahead}",
            f"copy {host.path / NEW_CA_FILE} from there to this host, and repeat the command; if "
            "this host has already finished, run `raftq host replace-ca retire` there",
        )
    ca = new_ca(datetime.now(UTC))
    write_files(host.path, {NEW_CA_FILE: ca.certificate + ca.key})


def has_switched(host: HostDirectory) -> bool:
    """Return whether the host has the key of the last of several CAs, which `trust` appended."""
    *earlier, last = certificates_in(host.ca.certificate).values()
    with suppress(BadCertificate):
        return bool(earlier) and read_ca(host.ca, datetime.now(UTC))[0] == last
    return False


class CaReplacement:
    """A replacement that is in progress on one host. After `switch`, it does not need its file.

    Raises:
        PhaseBlocked: The file is invalid.
    """

    def __init__(self, host: HostDirectory) -> None:
        self._host = host
        self._path = host.path / NEW_CA_FILE
        ca = host.ca
        if self._path.exists() or not has_switched(host):
            self._path.chmod(0o600)  # A copy may have lost its mode.
            content = self._path.read_bytes()
            ca = CertifiedKey(content, content)
        try:
            self._certificate, key = read_ca(ca, datetime.now(UTC))
        except ValueError as error:
            advice = "copy that file again from the host that created it"
            raise PhaseBlocked(f"{self._path}: {error}", advice) from None
        self._ca = to_pem(self._certificate, key)
        self._fingerprint = fingerprint(self._certificate)

    def has_finished(self, phase: Phase, node: PeerCertificates) -> bool:
        """Return whether a running node has finished a phase, or a later one."""
        if self._fingerprint not in node.trusted:
            return False
        if phase is Phase.TRUST:
            return True
        if node.issuer_key_id != key_id(self._certificate):
            return False
        return phase is Phase.SWITCH or len(node.trusted) + len(node.formerly_trusted) == 1

    def check(self, phase: Phase, nodes: Mapping[str, PeerCertificates]) -> None:
        """Raise PhaseBlocked unless all `nodes` have finished the phase before this one."""
        if phase is Phase.TRUST:
            return
        if behind := _names(nodes, lambda node: not self.has_finished(Phase.TRUST, node)):
            raise PhaseBlocked(
                f"the new CA is not yet trusted by {behind}",
                f"run `raftq host replace-ca trust` there, with this host's {self._path}",
            )
        behind = _names(nodes, lambda node: not self.has_finished(Phase.SWITCH, node))
        if phase is Phase.RETIRE and behind:
            raise PhaseBlocked(
                f"a certificate of the old CA is still used by {behind}",
                "run `raftq host replace-ca switch` there",
            )

    def write(self, phase: Phase) -> None:
        host = self._host
        retired = set(trusted_cas(host)) if phase is Phase.RETIRE else set[str]()
        files: dict[str, bytes] = {}
        for name in CA_FILES:  # A client's file may also have the CA of a proxy.
            present = certificates_in((host.path / name).read_bytes())
            kept = {key: ca for key, ca in present.items() if key not in retired}
            files[name] = pem_of((kept | {self._fingerprint: self._certificate}).values())
        if phase is not Phase.TRUST and host.ca.key != self._ca.key:
            # The key comes last, so an interrupted switch is repeated.
            files |= host.certificate_files(ca=self._ca) | {"ca.key": self._ca.key}
        write_files(host.path, files)
        if phase is Phase.RETIRE:
            host.request_restart()  # This closes the connections that the old CA verified.

    def finish(self) -> None:
        self._path.unlink(missing_ok=True)


def _names(
    nodes: Mapping[str, PeerCertificates], condition: Callable[[PeerCertificates], bool]
) -> str:
    return ", ".join(name for name, node in sorted(nodes.items()) if condition(node))
