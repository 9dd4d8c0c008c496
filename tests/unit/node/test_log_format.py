"""The lines of a node's log, and what it imports to write them."""

import json
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

_PROGRAM = """
import logging, pathlib, sys
import raftq.node.main
from raftq.node.logs import configure_logs

configure_logs("info", sys.argv[1], "n1")
try:
    raise ValueError("bad " + "value")
except ValueError:
    logging.getLogger("raftq").exception("it_%s", "failed", extra={"path": pathlib.PurePath("x")})
print("structlog" in sys.modules)
"""


def _run(style: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", _PROGRAM, style]
    return subprocess.run(command, capture_output=True, text=True, check=True)


def test_a_json_line_has_fixed_keys_and_needs_no_slow_import() -> None:
    run = _run("json")
    line = json.loads(run.stderr)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT[\d:.]+Z", line.pop("ts"))
    assert line.pop("exception").endswith("ValueError: bad value")
    path = "PurePosixPath('x')"
    assert line == {"event": "it_failed", "level": "error", "path": path, "node": "n1"}
    assert run.stdout == "False\n"


def test_a_text_line_has_the_event_the_node_and_the_traceback() -> None:
    text = _run("text").stderr
    assert re.match(r"\S+Z \[error\s*\] it_failed\s+node=n1 path=", text)
    assert "ValueError: bad value" in text
