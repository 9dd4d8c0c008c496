"""A user's project: outside the checkout, with the wheel installed, on three nodes."""

import os
import re
import signal
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

import django
import pytest
from tests.support.clusters import ENVIRONMENT

from raftq.cli.local_cluster import LocalCluster
from raftq.client import Client

URL_OF_PAGES = "raftq://127.0.0.1:7601,127.0.0.1:7602,127.0.0.1:7603"


@pytest.fixture(scope="session")
def python(tmp_path_factory):
    """Has the wheel, and sees the other packages of this environment, but not their .pth files."""
    folder = tmp_path_factory.mktemp("installed")

    def run(*words):
        subprocess.run([sys.executable, "-m", *words], check=True)

    run("hatchling", "build", "-t", "wheel", "-d", folder)
    run("venv", "--without-pip", folder)
    run(
        "uv",
        "pip",
        "install",
        "--compile-bytecode",
        "--no-deps",
        "-p",
        folder,
        *folder.glob("*.whl"),
    )
    (site,) = folder.glob("lib/*/site-packages")
    (site / "others.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "bin" / "python"


class Project:
    def __init__(self, python, folder, cluster, client):
        self.python, self.folder, self.cluster, self.client = python, folder, cluster, client
        self.url = "raftq://" + ",".join(node.native for node in cluster.nodes)
        self.started = []
        self.prelude = ""

    def _here(self, text):
        if django.VERSION < (6,):
            text = text.replace("django.tasks", "django_tasks")
            text = text.replace('["raftq.django"', '["django_tasks", "raftq.django"')
        return text.replace(URL_OF_PAGES, self.url)

    def save(self, name, text):
        (self.folder / name).parent.mkdir(exist_ok=True)
        with (self.folder / name).open("a") as file:
            file.write(self._here(text))

    def save_page(self, name):
        """Save the files of a page; return its commands to start, and its programs."""
        text = Path(f"docs/howto/{name}.md").read_text()
        blocks = re.findall(r"(?:Save this as `(\S+)`[^\n]*\n\n)?```python\n(.*?)```", text, re.S)
        for path, code in blocks:
            if path:
                self.save(path, code)
        return re.findall("Start `(.*?)`", text), [code for path, code in blocks if not path]

    def start(self, command):
        with (self.folder / "log").open("a") as log:
            words = command.replace("python manage.py", "manage").split()
            self.started.append(
                subprocess.Popen(
                    [self.python, "-m", *words],
                    cwd=self.folder,
                    env=ENVIRONMENT,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            )
        return self.started[-1]

    def run(self, program):
        """Run a program, which must print what its comments say."""
        ended = subprocess.run(
            [self.python, "-c", self.prelude + self._here(program)],
            cwd=self.folder,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=100,
        )
        assert ended.returncode == 0, ended.stderr + self.lines("log", str)[-3_000:]
        assert ended.stdout.splitlines() == re.findall(r"print\(.*\)  # (.*)", program)

    def lines(self, name, split=str.splitlines):
        return split((self.folder / name).read_text() if (self.folder / name).exists() else "")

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
