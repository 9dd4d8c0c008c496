"""kombu and Celery know `raftq://`, however the program starts."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

STARTUP = Path(__file__).parents[3] / "client" / "startup"
# Without `site`, neither the installed hook nor an editable install's paths are active.
PRELUDE = f"""
import importlib.metadata, importlib.util, pkgutil, sys
sys.path[:0] = {[str(STARTUP), *sys.path]!r}
importlib.metadata.entry_points = lambda **_: importlib.metadata.EntryPoints()
"""
PTH = (STARTUP / "raftq-kombu.pth").read_text()
START = f"pkgutil.resolve_name({(STARTUP / 'raftq-kombu.start').read_text().strip()!r})()\n"
CHECK = """
from celery.app.backends import by_url
from kombu.transport import resolve_transport
assert resolve_transport("raftq").driver_name == "raftq"
assert by_url("raftq://")[0].__module__ == "raftq.celery.backend"
assert "_raftq_kombu" not in repr(sys.meta_path)
"""


def run(program):
    ended = subprocess.run([sys.executable, "-S", "-c", PRELUDE + program], capture_output=True)
    assert ended.returncode == 0, ended.stderr.decode()


@pytest.mark.parametrize(
    "start",
    [
        PTH + PTH + "importlib.util.find_spec('kombu.transport')",
        START,
        "import kombu.transport, celery.app.backends\n" + START,
        "import raftq.celery",
    ],
    ids=["pth_twice_then_find_spec", "pep_829", "after_the_imports", "frozen"],
)
def test_scheme_is_registered_without_entry_points(start):
    run(start + CHECK)


def test_hook_leaves_the_loader_of_an_archive_unchanged(tmp_path):
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as archive:
        archive.writestr("kombu/__init__.py", "")
        archive.writestr("kombu/transport.py", "TRANSPORT_ALIASES = {}")
        archive.writestr("kombu/other.py", "TRANSPORT_ALIASES = {}")
    run(f"""{START}
sys.path.insert(0, {str(tmp_path / "all.zip")!r})
from kombu import transport, other
assert "raftq" in transport.TRANSPORT_ALIASES and not other.TRANSPORT_ALIASES
assert transport.__loader__ is other.__loader__
""")
