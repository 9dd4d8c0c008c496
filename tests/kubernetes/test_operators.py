"""The objects for KEDA, cert-manager and the Prometheus Operator. None of these operators runs."""

import base64
import json
import subprocess
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from tests.kubernetes import definitions
from tests.kubernetes.cluster import wait_for
from tests.kubernetes.installation import CHART, NODES, TIMEOUT, Installation, new_namespace
from tests.kubernetes.manual import commands_under
from tests.support.deployment.files import DEPLOY, ROOT

from raftq.cli.hosts.certificates import new_ca

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3_600)]
DRY_RUN = ("apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-")
KEY_PURPOSES = {
    "server auth": x509.ExtendedKeyUsageOID.SERVER_AUTH,
    "client auth": x509.ExtendedKeyUsageOID.CLIENT_AUTH,
}


@pytest.fixture(scope="module", autouse=True)
def _define_resources(cluster):
    if not cluster.is_temporary:
        pytest.skip("this would create CustomResourceDefinitions outside the test's namespace")
    command = [ROOT / ".venv-crds/bin/python", "-I", definitions.__file__]
    cluster.create(*json.loads(subprocess.check_output(command, timeout=300)))
    cluster.kubectl("wait", "--for=condition=Established", "customresourcedefinitions", "--all")


@pytest.fixture
def namespace(cluster):
    with new_namespace(cluster) as namespaced:
        yield namespaced


def test_api_server_accepts_the_chart_with_every_feature(namespace):
    values = ROOT / "tests/deploy/values/everything.yaml"
    rendered = namespace.helm(
        "template", "full", CHART, f"--values={values}", "--set=tls.certManager.enabled=true"
    )
    accepted = namespace.kubectl(*DRY_RUN, stdin=rendered)
    for (group, _, _), kinds in definitions.KINDS.items():
        for kind in kinds:
            assert f"{kind.lower()}.{group}/" in accepted

    misspelled = rendered.replace("minReplicaCount", "minReplicasCount")
    assert "unknown field" in namespace.try_kubectl(*DRY_RUN, stdin=misspelled).stderr


@pytest.mark.parametrize("name", ["scaled-object.yaml", "scaled-object-prometheus.yaml"])
def test_api_server_accepts_the_manifests_for_keda(namespace, name):
    namespace.kubectl(*DRY_RUN, stdin=(DEPLOY / "kubernetes" / "keda" / name).read_text())


def forbid_workers(namespace):
    """Without KEDA, a new Deployment would start one pod."""
    namespace.kubectl("create", "quota", "no-workers", "--hard=count/replicasets.apps=0")


def scaled_to_zero(installation, schedule):
    worker = installation.values["workers"]["load"]
    variables = [worker["env"][0], {"name": "SCHEDULE", "value": schedule}]
    keda = {"enabled": True}
    return {"load": worker | {"env": variables, "queues": ["ticks", "orders"], "keda": keda}}


def interval_ms(installation):
    program = "import raftq; print(raftq.Client().schedule('tick').schedule.every_ms)"
    return int(installation.execute("python", "-c", program))


def demand(installation, queue):
    """Read the metric at the ScaledObject's URL."""
    triggers = installation.cluster.get("scaledobject", "load-worker")["spec"]["triggers"]
    (trigger,) = (x["metadata"] for x in triggers if x["metadata"]["url"].endswith(f"/{queue}"))
    body = installation.execute("python", "-c", f"import load; load.print_page({trigger['url']!r})")
    return json.loads(body)[trigger["valueLocation"]]


def test_every_release_declares_the_app_while_no_worker_runs(namespace):
    installation, waiting = Installation(namespace), ("--wait", "--wait-for-jobs")
    forbid_workers(namespace)
    installation.helm("install", workers=scaled_to_zero(installation, "1s"))
    namespace.kubectl("scale", "deployment/load-worker", "--replicas=0")
    namespace.kubectl("delete", "quota", "no-workers")
    namespace.kubectl("wait", "--for=condition=Complete", "jobs", "--all", TIMEOUT)
    installation.start_client()
    wait_for(lambda: demand(installation, "ticks"), "a tick")
    assert demand(installation, "orders") == 0
    installation.execute("python", "-c", "import load; load.app.publish('orders.created')")

    installation.helm("upgrade", *waiting, workers=scaled_to_zero(installation, "2s"))
    assert interval_ms(installation) == 2_000
    broken = scaled_to_zero(installation, "often")
    failed = installation.try_helm("upgrade", *waiting, "--timeout=30s", workers=broken)
    assert failed.returncode != 0 and "load-declare" in failed.stderr
    namespace.helm("rollback", "raftq", "1", *waiting, TIMEOUT)
    assert interval_ms(installation) == 1_000
    assert demand(installation, "orders") == 1 and not installation.pods("load-worker")


def test_applied_templates_declare_the_app_even_when_they_are_reverted(namespace, checkout):
    installation = Installation(namespace)
    forbid_workers(namespace)
    (apply,) = commands_under("Install without Helm")
    for seconds in (1, 2, 1):
        values = installation.values | {"workers": scaled_to_zero(installation, f"{seconds}s")}
        (checkout / "values.yaml").write_text(json.dumps(values))
        namespace.shell(apply, checkout)
        installation.start_client()
        assert interval_ms(installation) == seconds * 1_000
        namespace.kubectl("delete", "pod", "client")


def test_nodes_run_with_the_certificates_that_they_request_from_cert_manager(namespace):
    installation = Installation(namespace)
    issuer = {"name": "company", "kind": "ClusterIssuer"}
    installation.helm("install", tls={"certManager": {"enabled": True, "issuerRef": issuer}})
    ca = new_ca(datetime.now(UTC))
    namespace.create(
        *(issue(ca, request["spec"]) for request in namespace.get("certificates")["items"])
    )
    installation.wait_until_ready(*NODES)
    installation.start_client()
    with installation.under_load():
        assert "raftq-ca" not in installation.credentials()


def issue(ca, spec):
    """Return the Secret that cert-manager would create for the spec of a Certificate."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    names = [
        *map(x509.DNSName, spec["dnsNames"]),
        *map(x509.UniformResourceIdentifier, spec["uris"]),
    ]
    ca_key = serialization.load_pem_private_key(ca.key, None)
    purposes = [KEY_PURPOSES[usage] for usage in spec["usages"] if usage in KEY_PURPOSES]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={spec['commonName']}"))
        .issuer_name(x509.load_pem_x509_certificate(ca.certificate).subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
        .sign(ca_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    files = {
        "ca.crt": ca.certificate,
        "tls.crt": certificate.public_bytes(pem),
        "tls.key": key.private_bytes(
            pem, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        ),
    }
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/tls",
        "metadata": {"name": spec["secretName"]},
        "data": {name: base64.b64encode(content).decode() for name, content in files.items()},
    }
