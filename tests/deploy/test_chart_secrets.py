"""The chart's setup Job creates the Secrets that are missing, and renews certificates."""

import copy
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from cryptography import x509
from tests.support.deployment.api_server import api_server
from tests.support.deployment.chart import pod_templates, render
from tests.support.deployment.files import ROOT, load_yaml
from tests.support.real_nodes.secured import token_line

from raftq.cli.hosts.certificates import new_ca, new_node
from raftq.kubernetes import __main__ as program
from raftq.protocol.auth.credentials import token_hash
from raftq.protocol.auth.grants import parse_grant

EVERYTHING = load_yaml(ROOT / "tests/deploy/values/everything.yaml")
SCALED = {"workers": {"mail": {"image": "shop", "app": "mail:app", "keda": {"enabled": True}}}}


@pytest.fixture
def server(tmp_path):
    with api_server(tmp_path / "api") as running:
        yield running


def setup(server, values=None, *, days_later=0):
    """Run the Job, assert that it succeeds, and return a copy of all Secrets."""
    with mock.patch.object(program, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) + timedelta(days=days_later)
        assert server.run_setup(render(values)) == 0
    return copy.deepcopy(server.stored["secrets"])


def changed(before, after):
    return {name for name in after if before.get(name) != after[name]}


def grant_of(server, secret):
    """Return what the nodes allow the token in a Secret, or None."""
    lines = server.secret("raftq-tokens")["tokens"].decode().splitlines()
    digest = token_hash(server.secret(secret)["token"].decode())
    return next((grant for grant in map(parse_grant, lines) if grant.hash == digest), None)


def certificate(server, secret, key):
    return x509.load_pem_x509_certificate(server.secret(secret)[key])


def install_by_hand(server):
    """Create the Secrets as the README of the released manifests did, and return the CA."""
    ca = new_ca(now := datetime.now(UTC))
    data = {"ca.crt": ca.certificate}
    for node in ("raftq-0", "raftq-1", "raftq-2"):
        hosts = [f"{node}.raftq-nodes.tasks.svc", f"{node}.raftq-nodes", "raftq", "raftq.tasks.svc"]
        issued = new_node(ca, node, [*hosts, "queue.example.org", "10.0.0.1"], 365, now)
        data |= {f"{node}.crt": issued.certificate, f"{node}.key": issued.key}
    server.put_secret("raftq-credentials", data)
    server.put_secret("raftq-tokens", {"tokens": token_line("operator", "mine").encode()})
    return ca


def test_every_secret_and_key_that_the_chart_refers_to_is_created(server):
    setup(server, EVERYTHING)
    objects = render(EVERYTHING)
    for template in pod_templates(objects).values():
        for volume in template["spec"].get("volumes", []):
            if "secret" in volume:
                data = server.secret(volume["secret"]["secretName"])
                assert {item["key"] for item in volume["secret"].get("items", [])} <= set(data)
                assert "ca.key" not in data
    (endpoint,) = objects["ServiceMonitor", "raftq-g1"]["spec"]["endpoints"]
    for reference in (
        endpoint["authorization"]["credentials"],
        endpoint["tlsConfig"]["ca"]["secret"],
        *objects["TriggerAuthentication", "mail-scaler"]["spec"]["secretTargetRef"],
    ):
        assert server.secret(reference["name"])[reference["key"]]


def test_each_client_gets_only_the_role_that_it_needs(server):
    setup(server, EVERYTHING)
    for secret, role, queues in (
        ("raftq-operator", "admin", ()),
        ("raftq-metrics", "view", ()),
        ("mail-worker", "work", ()),
        ("mail-scaler", "view", ("mail", "mail.bulk")),
        ("shop", "produce", ("mail.*",)),
    ):
        grant = grant_of(server, secret)
        assert (grant.roles, grant.queues) == ((role,), queues)


def test_second_run_changes_nothing(server):
    assert setup(server, EVERYTHING) == setup(server, EVERYTHING)


def test_interrupted_run_is_completed_by_the_next(server):
    complete = setup(server)
    for name in ("raftq-tokens", "raftq-credentials"):
        del server.stored["secrets"][name]
    assert changed(complete, setup(server)) == {"raftq-credentials"}
    ca = certificate(server, "raftq-operator", "ca.crt")
    certificate(server, "raftq-credentials", "raftq-0.crt").verify_directly_issued_by(ca)


def test_later_group_is_signed_by_the_same_ca(server):
    assert changed(setup(server), setup(server, {"extraGroups": [1]})) == {"raftq-g1-credentials"}
    ca = certificate(server, "raftq-credentials", "ca.crt")
    certificate(server, "raftq-g1-credentials", "raftq-g1-2.crt").verify_directly_issued_by(ca)


def test_certificates_are_renewed_after_two_thirds_of_their_lifetime(server):
    first = setup(server)
    assert setup(server, days_later=240) == first
    assert changed(first, setup(server, days_later=245)) == {"raftq-credentials"}
    renewed = certificate(server, "raftq-credentials", "raftq-1.crt")
    renewed.verify_directly_issued_by(certificate(server, "raftq-operator", "ca.crt"))
    assert renewed.not_valid_after_utc > datetime.now(UTC) + timedelta(days=600)


def test_new_host_name_is_added_to_the_certificates(server):
    setup(server)
    setup(server, {"tls": {"extraHosts": ["queue.example.org"]}})
    assert "queue.example.org" in str(
        certificate(server, "raftq-credentials", "raftq-0.crt").extensions
    )


def test_deleting_a_secret_rotates_its_token(server):
    setup(server)
    old = grant_of(server, "raftq-operator")
    del server.stored["secrets"]["raftq-operator"]
    setup(server)
    assert grant_of(server, "raftq-operator").hash != old.hash
    assert old.hash.encode() not in server.secret("raftq-tokens")["tokens"]


def test_removing_a_worker_revokes_its_tokens(server):
    setup(server, SCALED)
    setup(server)
    assert grant_of(server, "mail-worker") is grant_of(server, "mail-scaler") is None


def test_secret_of_another_release_is_neither_changed_nor_accepted(server, capsys):
    values = {"tokens": {"shop": {"role": "produce"}}}
    before = setup(server, values)
    assert server.run_setup(render(values, "raftq-new"), name="raftq-new") == 1
    assert "the Secret shop belongs to the installation raftq" in capsys.readouterr().err
    assert server.stored["secrets"]["shop"] == before["shop"]
    (line,) = server.secret("raftq-new-tokens")["tokens"].decode().splitlines()
    assert parse_grant(line).name == "chart.raftq-new-operator"


def test_unrelated_secret_is_reported_and_does_not_delay_a_revocation(server, capsys):
    setup(server, SCALED)
    server.put_secret("shop", {"password": b"database"})
    assert server.run_setup(render({"tokens": {"shop": {"role": "produce"}}})) == 1
    assert "the Secret shop already exists and has no token" in capsys.readouterr().err
    assert server.secret("shop") == {"password": b"database"}
    assert grant_of(server, "mail-worker") is None


def test_installation_by_hand_keeps_its_ca_and_tokens(server, capsys):
    ca = install_by_hand(server)
    server.put_secret("mail-scaler", {"token": b"revoked", "ca.crt": ca.certificate})
    credentials = server.secret("raftq-credentials")
    assert "raftq-ca" not in setup(server, SCALED, days_later=300)
    assert "raftq-ca" in capsys.readouterr().out
    assert server.secret("raftq-credentials") == credentials
    assert server.secret("raftq-operator")["ca.crt"] == ca.certificate
    assert (
        token_line("operator", "mine") in server.secret("raftq-tokens")["tokens"].decode().split()
    )
    assert set(server.secret("mail-scaler")) == {"token", "ca.crt", "tls.crt", "tls.key"}
    assert server.secret("mail-scaler")["token"] == b"revoked"
    assert grant_of(server, "mail-scaler") is None


def test_stored_ca_renews_certificates_that_were_made_by_hand_with_all_their_names(server):
    ca = install_by_hand(server)
    server.put_secret("raftq-ca", {"ca.crt": ca.certificate, "ca.key": ca.key})
    old = certificate(server, "raftq-credentials", "raftq-0.crt")
    setup(server, days_later=300)
    new = certificate(server, "raftq-credentials", "raftq-0.crt")
    old_names, new_names = (
        set(x.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
        for x in (old, new)
    )
    assert new != old and new_names == old_names


def test_ca_that_the_nodes_do_not_trust_is_rejected(server, capsys):
    install_by_hand(server)
    other = new_ca(datetime.now(UTC))
    server.put_secret("raftq-ca", {"ca.crt": other.certificate, "ca.key": other.key})
    before = copy.deepcopy(server.stored)
    assert server.run_setup(render({"extraGroups": [1]})) == 1
    assert "store the CA that signed" in capsys.readouterr().err
    assert server.stored == before


def test_failed_read_is_not_mistaken_for_a_missing_secret(server):
    server.failing_methods = {"GET"}
    assert server.run_setup(render()) == 1
    assert server.stored["secrets"] == {}


def test_with_cert_manager_only_tokens_are_created_and_they_follow_its_ca(server, tmp_path):
    objects = render({"tls": {"certManager": {"enabled": True}}})
    for content in (b"first", b"renewed"):
        (tmp_path / "ca.crt").write_bytes(content)
        assert server.run_setup(objects, {"/run/raftq": tmp_path}) == 0
        assert server.secret("raftq-operator")["ca.crt"] == content
    assert set(server.stored["secrets"]) == {"raftq-operator", "raftq-tokens"}
