"""One Kubernetes cluster for all tests: a temporary one, or the one that the options name."""

import shutil

import pytest
from tests.kubernetes.cluster import Cluster
from tests.kubernetes.installation import Installation, new_namespace
from tests.kubernetes.temporary_cluster import temporary_cluster
from tests.support.deployment.files import DEPLOY


def pytest_addoption(parser):
    group = parser.getgroup("kubernetes", "an existing Kubernetes cluster")
    group.addoption("--kube-context", help="Use this context instead of a temporary cluster.")
    group.addoption("--kubeconfig", help="Use this kubeconfig instead of a temporary cluster.")
    group.addoption("--image", help="raftq's image in that cluster, as REPOSITORY:TAG.")


@pytest.fixture(scope="session")
def cluster(request):
    image, kubeconfig, context = map(
        request.config.getoption, ("image", "kubeconfig", "kube_context")
    )
    if (image, kubeconfig, context) == (None, None, None):
        with temporary_cluster() as temporary:
            yield temporary
    elif not (kubeconfig or context):
        pytest.exit(
            "name a cluster with --kube-context or --kubeconfig", pytest.ExitCode.USAGE_ERROR
        )
    elif ":" not in (image or "").rpartition("/")[2]:
        pytest.exit("name raftq's image with --image=REPOSITORY:TAG", pytest.ExitCode.USAGE_ERROR)
    else:
        yield Cluster(image, kubeconfig, context)


@pytest.fixture(scope="module")
def namespace(cluster):
    with new_namespace(cluster) as namespaced:
        yield namespaced


@pytest.fixture(scope="module")
def installation(namespace):
    installation = Installation(namespace)
    installation.helm("install", "--wait")
    installation.start_client()
    return installation


@pytest.fixture
def checkout(tmp_path):
    """A directory in which the manual's commands find deploy/, and may write their files."""
    shutil.copytree(DEPLOY, tmp_path / "deploy", ignore=shutil.ignore_patterns("secrets", "wheels"))
    return tmp_path


@pytest.fixture(autouse=True)
def _describe_failure(request, namespace):
    """Print the state of the namespace after a failure, before it is deleted."""
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        print(namespace.describe())
