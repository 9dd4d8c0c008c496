"""Every process of raftq starts when only a launcher puts the packages on `sys.path`."""

import subprocess
import sys
import sysconfig
import venv
import zipapp

from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq.common.interpreter import module_command

# This is how shiv starts a program. The App is in the archive itself.
MAIN = f"""
import site, sys
site.addsitedir({sysconfig.get_path("purelib")!r})
site.addsitedir("extra")
import program
"""
APP = """
import os, sys
from raftq import App
app = App()

@app.task(execution="process")
def inspect() -> tuple[bool, str | None]:
    return getattr(sys, "saw_pth_file", False), os.environ.get("PYTHONPATH")
"""
PROGRAM = """
import subprocess, sys
from pathlib import Path

if sys.argv[1:]:
    from raftq.cli.main import main
    main()

import os, time
from raftq import Client, RaftqError
from raftq.local_cluster import LocalCluster

def is_recorded(client, job):
    try:
        return client.record(job.id).attempts
    except RaftqError:
        return False

with LocalCluster(Path("nodes").absolute(), size=1) as cluster, Client(cluster.addresses) as client:
    os.environ["RAFTQ_ADDRESSES"] = cluster.addresses
    from shop import inspect
    worker = subprocess.Popen([sys.executable, sys.argv[0], "worker", "shop:app"])
    try:
        job = inspect.enqueue()
        print(job.result("60s"))
        deadline = time.monotonic() + 60
        while not is_recorded(client, job):
            assert time.monotonic() < deadline, "the history process does not run"
            time.sleep(0.05)
    finally:
        worker.terminate()
        worker.wait()
"""


def test_node_history_worker_and_child_start_from_a_zipapp(tmp_path):
    source = tmp_path / "source"
    source.mkdir()
    for name, text in {"__main__": MAIN, "shop": APP, "program": PROGRAM}.items():
        (source / f"{name}.py").write_text(text)
    zipapp.create_archive(source, tmp_path / "shop.pyz")
    (tmp_path / "extra").mkdir()
    (tmp_path / "extra" / "hook.pth").write_text("import sys; sys.saw_pth_file = True")
    venv.create(tmp_path / "empty", symlinks=True)
    ended = subprocess.run(
        [tmp_path / "empty" / "bin" / "python", "shop.pyz"],
        cwd=tmp_path,
        env={name: value for name, value in ENVIRONMENT.items() if name != "PYTHONPATH"},
        capture_output=True,
        text=True,
        timeout=180,
    )
    assert (ended.returncode, ended.stdout) == (0, "(True, None)\n"), ended.stderr


def test_installed_package_is_started_with_a_plain_command():
    assert module_command("a.b", safe_path=True) == [sys.executable, "-P", "-m", "a.b"]
