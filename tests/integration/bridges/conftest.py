"""A user's project outside the checkout, with a cluster of its own."""

import os
import re
import signal
import subprocess
import sys
import sysconfig
from contextlib import suppress

import django
import pytest
from tests.support.compatibility import released
from tests.support.documentation.manual import Page
from tests.support.fork_server import Program
from tests.support.processes import kill_tree
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq.client import Client
from raftq.local_cluster import LocalCluster

URL_OF_PAGES = "raftq://127.0.0.1:7601,127.0.0.1:7602,127.0.0.1:7603"
WORKER_COMMAND = re.compile(r"^(?:celery|dramatiq|python manage.py raftq_worker)\b.*", re.M)


@pytest.fixture(scope="session")
def installed_python(tmp_path_factory):
    """An interpreter with the wheel and this environment's packages, but not their .pth files."""
    directory = tmp_path_factory.mktemp("installed")

    def run(*words):
        subprocess.run([sys.executable, "-m", *words], check=True)

    run("hatchling", "build", "-t", "wheel", "-d", directory)
    run("venv", "--without-pip", directory)
    run("uv", "pip", "install", "--no-deps", "-p", directory, *directory.glob("*.whl"))
    (site,) = directory.glob("lib/*/site-packages")
    (site / "others.pth").write_text(sysconfig.get_path("purelib"))
    return directory / "bin" / "python"


class Project:
    def __init__(self, python, directory, cluster, client):
        self.python, self.directory, self.cluster, self.client = python, directory, cluster, client
        self.url = "raftq://" + ",".join(node.native for node in cluster.nodes)
        self.started = []
        self.prelude = ""
        self._environment = dict(ENVIRONMENT)
        if python != sys.executable:  # Each process would compile the wheel's modules again.
            self._environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def _here(self, text):
        if django.VERSION < (6,):
            text = text.replace("django.tasks", "django_tasks")
            text = text.replace('["raftq.django"', '["django_tasks", "raftq.django"')
        return text.replace(URL_OF_PAGES, self.url)

    def save(self, name, text):
        (self.directory / name).parent.mkdir(exist_ok=True)
        with (self.directory / name).open("a") as file:
            file.write(self._here(text))

    def save_page(self, name):
        """Save the files of a manual page; return its worker commands and its programs."""
        page = Page(f"integrations/{name}.md")
        for path, code in page.files.items():
            self.save(path, code)
        return WORKER_COMMAND.findall("".join(page.blocks("sh"))), page.programs

    def start(self, command):
        # gevent must patch the standard library before raftq is imported.
        start = subprocess.Popen if "gevent" in command else Program
        with (self.directory / "log").open("a") as log:
            words = command.replace("python manage.py", "manage").split()
            self.started.append(
                start(
                    [self.python, "-m", *words],
                    cwd=self.directory,
                    env=self._environment,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            )
        return self.started[-1]

    def run(self, program):
        """Run a program and compare its output with its comments."""
        run = subprocess.run if "gevent" in program else Program.run
        ended = run(
            [self.python, "-c", self.prelude + self._here(program)],
            cwd=self.directory,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=100,
        )
        assert ended.returncode == 0, ended.stderr + self.lines("log", str)[-3_000:]
        assert ended.stdout.splitlines() == re.findall(r"print\(.*\)  # (.*)", program)

    def lines(self, name, split=str.splitlines):
        return split(
            (self.directory / name).read_text() if (self.directory / name).exists() else ""
        )

    def kill(self, process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    @property
    def kill_leader(self):
        """A line of a program."""
        return f"__import__('os').kill({self.cluster.wait_leader().process.pid}, 9)"


@pytest.fixture
def nodes():
    """The size of the cluster. A test overrides it with a parameter of this name."""
    return 1


@pytest.fixture
def release():
    """The commit of released nodes. A test overrides it with a parameter of this name."""
    return None


@pytest.fixture
def project(request, nodes, release, tmp_path):
    """Its programs are forked, unless the test also uses the fixture `installed_python`."""
    is_installed = "installed_python" in request.fixturenames
    python = request.getfixturevalue("installed_python") if is_installed else sys.executable
    cluster = LocalCluster(tmp_path / "nodes", nodes)
    if release is not None:
        old = released.unpack(release)
        cluster.nodes[:] = [released.UpgradableNode(cluster, x + 1, old) for x in range(nodes)]
    with (
        cluster,
        Client(cluster.addresses, timeout=60) as client,
    ):
        made = Project(python, tmp_path, cluster, client)
        yield made
        for process in made.started:
            kill_tree(process)
            made.kill(process)
        cluster.kill_all()
