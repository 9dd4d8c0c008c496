"""A user's project: outside the checkout, with the wheel installed, on three nodes."""

import os
import re
import signal
import subprocess
import sys
import sysconfig
from contextlib import suppress

import django
import pytest
from tests.support.documentation.manual import Page
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq.client import Client
from raftq.local_cluster import LocalCluster

URL_OF_PAGES = "raftq://127.0.0.1:7601,127.0.0.1:7602,127.0.0.1:7603"
WORKER_COMMAND = re.compile(r"^(?:celery|dramatiq|python manage.py raftq_worker)\b.*", re.M)


@pytest.fixture(scope="session")
def python(tmp_path_factory):
    """An interpreter with the wheel and this environment's packages, but not their .pth files."""
    directory = tmp_path_factory.mktemp("installed")

    def run(*words):
        subprocess.run([sys.executable, "-m", *words], check=True)

    run("hatchling", "build", "-t", "wheel", "-d", directory)
    run("venv", "--without-pip", directory)
    run(
        "uv",
        "pip",
        "install",
        "--compile-bytecode",
        "--no-deps",
        "-p",
        directory,
        *directory.glob("*.whl"),
    )
    (site,) = directory.glob("lib/*/site-packages")
    (site / "others.pth").write_text(sysconfig.get_path("purelib"))
    return directory / "bin" / "python"


class Project:
    def __init__(self, python, directory, cluster, client):
        self.python, self.directory, self.cluster, self.client = python, directory, cluster, client
        self.url = "raftq://" + ",".join(node.native for node in cluster.nodes)
        self.started = []
        self.prelude = ""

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
        with (self.directory / "log").open("a") as log:
            words = command.replace("python manage.py", "manage").split()
            self.started.append(
                subprocess.Popen(
                    [self.python, "-m", *words],
                    cwd=self.directory,
                    env=ENVIRONMENT,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            )
        return self.started[-1]

    def run(self, program):
        """Run a program and compare its output with its comments."""
        ended = subprocess.run(
            [self.python, "-c", self.prelude + self._here(program)],
            cwd=self.directory,
            env=ENVIRONMENT,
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
def project(python, tmp_path):
    with LocalCluster(tmp_path / "nodes") as cluster, Client(cluster.addresses) as client:
        made = Project(python, tmp_path, cluster, client)
        yield made
        for process in made.started:
            process.terminate()
        for process in made.started:
            with suppress(subprocess.TimeoutExpired):
                process.wait(10)
            made.kill(process)
        cluster.kill_all()
