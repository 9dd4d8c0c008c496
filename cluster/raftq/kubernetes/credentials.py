"""Create the certificates and tokens that are missing, and renew certificates that expire soon.

Every step reads what the previous run has stored, so an interrupted run is simply repeated.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final

import msgspec
from cryptography import x509

from raftq.cli.hosts.certificates import CA_DAYS, BadCertificate, CertifiedKey, new_ca, new_node
from raftq.kubernetes.api import KubernetesApi, Secret
from raftq.protocol.auth.credentials import new_token, token_hash
from raftq.protocol.auth.grants import Grant, patterns_of, roles_of

_CA_CERTIFICATE: Final = "ca.crt"
_CA_KEY: Final = "ca.key"
_GENERATED: Final = "chart."
"""Lines of the tokens file whose names start with this prefix are rewritten by every run."""


class GroupPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The Secret with a Raft group's certificates, and the host names of each node."""

    secret: str
    nodes: dict[str, list[str]]


class TokenPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The Secret with which a client connects."""

    secret: str
    role: str
    queues: list[str] = []
    needs_key_pair: bool = False


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The Secrets of an installation. The home group is the first of `groups`."""

    name: str
    ca_secret: str
    tokens_secret: str
    days: int
    groups: list[GroupPlan]
    tokens: list[TokenPlan]


def ensure_certificates(api: KubernetesApi, plan: Plan, now: datetime) -> bytes:
    """Issue the certificates that are missing or due, and return the CAs that clients must trust.

    Raises:
        BadCertificate: The CA cannot sign, or the nodes do not trust it.
    """
    ca_secret, home_secret = api.secret(plan.ca_secret), api.secret(plan.groups[0].secret)
    if ca_secret is None and home_secret is not None:
        # A new CA would disconnect the running nodes from each other and from their clients.
        print(
            f"warning: no certificate is issued or renewed, because the Secret {plan.ca_secret} "
            f"does not exist; create it with the {_CA_CERTIFICATE} and {_CA_KEY} of this cluster"
        )
        return _value(home_secret, _CA_CERTIFICATE)
    if ca_secret is None:
        ca = new_ca(now)
        data = {_CA_CERTIFICATE: ca.certificate, _CA_KEY: ca.key}
        ca_secret = _store(api, plan, plan.ca_secret, secret=None, data=data)
    ca = CertifiedKey(_value(ca_secret, _CA_CERTIFICATE), _value(ca_secret, _CA_KEY))
    # Clients and new groups must trust the same CAs as the first (home) group already does.
    trusted = ca.certificate if home_secret is None else _value(home_secret, _CA_CERTIFICATE)
    for group in plan.groups:
        secret = api.secret(group.secret)
        data = {_CA_CERTIFICATE: trusted} | (secret.data if secret else {})  # Stored values win.
        authorities = x509.load_pem_x509_certificates(data[_CA_CERTIFICATE])
        if x509.load_pem_x509_certificate(ca.certificate) not in authorities:
            raise BadCertificate(
                f"the CA in the Secret {plan.ca_secret} is not in {_CA_CERTIFICATE} of the Secret "
                f"{group.secret}; store the CA that signed the nodes' certificates"
            )
        for node, hosts in group.nodes.items():
            previous = data.get(f"{node}.crt")
            if previous is None or _is_due(previous, hosts, now):
                issued = new_node(ca, node, [*_hosts_of(previous), *hosts], plan.days, now)
                data |= {f"{node}.crt": issued.certificate, f"{node}.key": issued.key}
                print(f"issuing a certificate for {node}")
        _store(api, plan, group.secret, secret, data)
    return trusted


def _is_due(pem: bytes, hosts: Sequence[str], now: datetime) -> bool:
    """Return whether a certificate lacks a host name, or is in the last third of its lifetime."""
    certificate = x509.load_pem_x509_certificate(pem)
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return end - now < (end - start) / 3 or not set(hosts) <= set(_hosts_of(pem))


def _hosts_of(pem: bytes | None) -> list[str]:
    """Return the names and addresses in a certificate. A renewal keeps them, as they are in use."""
    if pem is None:
        return []
    extensions = x509.load_pem_x509_certificate(pem).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = names.get_values_for_type(x509.IPAddress)
    return [*names.get_values_for_type(x509.DNSName), *map(str, addresses)]


def ensure_tokens(api: KubernetesApi, plan: Plan, trusted: bytes, now: datetime) -> None:
    """Give each client a Secret, and make the nodes accept exactly these generated tokens.

    An operator's own tokens and tokens-file lines never change, so a revoked token stays revoked.

    Raises:
        ValueError: A client's Secret has another use. The other clients have been set up.
    """
    grant_lines: list[str] = []
    conflicts: list[str] = []
    for client in plan.tokens:
        roles, queues = roles_of(client.role), patterns_of(",".join(client.queues) or "*")
        secret = api.secret(client.secret)
        if secret is not None and (conflict := _conflict(secret, plan)):
            conflicts.append(f"the Secret {secret.name} {conflict}")
            continue
        data = _client_data(plan, client, secret, trusted, now)
        secret = _store(api, plan, client.secret, secret, data)
        is_generated = secret.owner == plan.name  # Otherwise, an operator has created it.
        if is_generated:
            digest = token_hash(_value(secret, "token").decode().strip())
            grant_lines.append(Grant(_GENERATED + client.secret, digest, roles, queues).line)
    _replace_generated_grants(api, plan, grant_lines)
    if conflicts:
        advice = "rename the entry in tokens or workers, or delete the Secret if it is unused"
        raise ValueError("; ".join([*conflicts, advice]))


def _client_data(
    plan: Plan, client: TokenPlan, secret: Secret | None, trusted: bytes, now: datetime
) -> dict[str, bytes]:
    """Return what a client's Secret must contain. An existing `secret` keeps its token.

    The `trusted` CAs are written only to a Secret that is new or belongs to this installation.
    """
    data = {"token": new_token().encode()} if secret is None else dict(secret.data)
    if secret is None or secret.owner == plan.name:
        data[_CA_CERTIFICATE] = trusted
    if client.needs_key_pair and "tls.key" not in data:
        # KEDA uses a CA only together with a client certificate. Nodes never request one from
        # clients, and its issuer is discarded, so this one grants nothing.
        pair = new_node(new_ca(now), "unused", [], CA_DAYS, now)
        data |= {"tls.crt": pair.certificate, "tls.key": pair.key}
    return data


def _replace_generated_grants(api: KubernetesApi, plan: Plan, generated: list[str]) -> None:
    """Replace the generated lines of the nodes' tokens file, and keep those of operators."""
    tokens = api.secret(plan.tokens_secret)
    lines = tokens.data.get("tokens", b"").decode().splitlines() if tokens else []
    operator_lines = [line for line in lines if not line.startswith(_GENERATED)]
    content = "".join(f"{line}\n" for line in (*operator_lines, *generated))
    _store(api, plan, plan.tokens_secret, tokens, {"tokens": content.encode()})


def _conflict(secret: Secret, plan: Plan) -> str | None:
    """Return why an existing Secret cannot be that of a client, or None if it can."""
    if secret.owner not in (None, plan.name):
        return f"belongs to the installation {secret.owner}"
    return None if "token" in secret.data else "already exists and has no token"


def _store(
    api: KubernetesApi, plan: Plan, name: str, secret: Secret | None, data: dict[str, bytes]
) -> Secret:
    if secret is not None:
        return api.update_secret(secret, data)
    print(f"creating the Secret {name}")
    return api.create_secret(name, data, owner=plan.name)


def _value(secret: Secret, key: str) -> bytes:
    if key not in secret.data:
        raise ValueError(f"the Secret {secret.name} has no key {key}; add it")
    return secret.data[key]
