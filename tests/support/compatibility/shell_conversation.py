"""Records what each `raftq` command prints with `--json` against a new cluster.

`tests/fixtures/contract/shell.txt` has commands (`> …`) with their output below. The test replays
them, and docs/reference/cli.md uses them as examples. `python -m
tests.support.compatibility.shell_conversation` rewrites the output, so the git diff shows what
programs will notice.

Timestamps and hashes are replaced by constants. `< …` after a command is its input in base64, and
`FOLDER` stands for a new directory.
"""

import base64
import json
import re
import shlex
import tempfile
from pathlib import Path
from typing import Any, Final, cast

from tests.support.ports import free_base_port
from tests.support.real_nodes.clusters import Ended, raftq, raftq_inside, start_raftq

from raftq.local_cluster import LocalCluster

FILE: Final = Path(__file__).parents[2] / "fixtures" / "contract" / "shell.txt"
_MASKS: Final = (
    # The bars depend on real durations. The recorded OpenAPI document has their fields.
    (r'("timeline": )\{.*?\}(?=, "started_by")', r"\1{}"),
    (r"\b1[6-9]\d{11}\b", "1795000000000"),
    (r'("http(?:_address)?": )"127\.0\.0\.1:\d+"', r'\1"127.0.0.1:7611"'),
    (r'("peer_address": )"127\.0\.0\.1:\d+"', r'\1"127.0.0.1:7621"'),
    (r"127\.0\.0\.1:(?!76[12]1)\d+", "127.0.0.1:7601"),
    (r'("(?:\w+_)?index": |"revision": )\d+', r"\g<1>1204"),
    (r'("(?:last_)?term": )\d+', r"\g<1>3"),
    (r'("(?:lag_ms|oldest_ready_ms)": )\d+', r"\g<1>250"),
    (r'("\w+_per_second": )[\d.]+', r"\g<1>40.2"),
    (r'("state_hash": )"\w+"', r'\1"9ae1f04c22d7b310"'),
    (r"\d{4}-\d\d-\d\dT\d{6}Z", "2026-12-24T180700Z"),
    (r'("cluster_ids": )\["\w+"\]', r'\1["5f0c0d3e"]'),
    (r'("cluster_id": )"\w+"', r'\1"5f0c0d3e"'),
    (r'("(?:chunk_|disk_free_)?bytes": )\d+', r"\g<1>52428"),
    (r'("raftq_version": )"[^"]+"', r'\1"0.1.0"'),
    (r'("(?:raftq|version)": )"\d+\.\d+\.\d+"', r'\1"0.3.0"'),
    (r'("last_task": )"[^"]+"', r'\1"01a20cd2-2bb4-7edd-8c95-41046af9ae37"'),
    (r"rq_[\w-]{43}", "rq_3vX0yq2kE8m7l1uSx4Zb6nC9dF5gH0jKpQrTwYzAaBc"),
    (r"app:\w{64}", "app:" + "9f" * 32),
    (r"/\S*raftq-dev-\w+", "/tmp/raftq-dev-x"),
)
_PROGRAMS: Final = ("backup verify", "restore", "recover", "inspect")
"""These commands execute other programs, which print the output."""


def commands() -> list[str]:
    lines = FILE.read_text().splitlines()
    return [line.removeprefix("> ") for line in lines if line.startswith("> ")]


def example(command: str) -> object:
    """Return what a command printed first, with one item of each list; None if nothing."""
    found = re.search(rf"^> {command}(?: .*)?\n(\{{.*)$", FILE.read_text(), re.M)
    return None if found is None else shortened(json.loads(found[1]))


def shortened(value: Any) -> Any:
    """Return JSON with the first item of each list only."""
    if isinstance(value, dict):
        return {key: shortened(each) for key, each in cast("dict[str, Any]", value).items()}
    if isinstance(value, list):
        return [shortened(each) for each in cast("list[Any]", value)[:1]]
    return value


def printed(command: str, cluster: LocalCluster, directory: str) -> str:
    """Return what a command prints with `--json`, and its exit code unless that is 0."""
    words, _, given = command.partition(" < ")
    arguments = [*shlex.split(words.replace("FOLDER", directory)), "--json"]
    if words.startswith("dev"):
        ended = _dev(*arguments, "--base-port", str(free_base_port()))
    else:
        run = raftq if words.startswith(_PROGRAMS) else raftq_inside
        node = {"RAFTQ_ADDRESSES": cluster.addresses, "RAFTQ_HTTP": cluster.nodes[0].http}
        ended = run(*arguments, stdin=base64.b64decode(given), **node)
    text = ended.out.strip().replace(directory, "FOLDER")
    for pattern, mask in _MASKS:
        text = re.sub(pattern, mask, text)
    return text if ended.code == 0 else f"{text}\nexit code {ended.code}".strip()


def _dev(*arguments: str) -> Ended:
    process = start_raftq(*arguments)
    try:
        assert process.stdout is not None
        return Ended(0, process.stdout.readline(), "")
    finally:
        process.terminate()
        process.communicate(timeout=30)


def conversation() -> str:
    """Return the recording with the current output of each command."""
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(Path(directory) / "nodes", 1) as cluster,
    ):
        return "\n".join(f"> {each}\n{printed(each, cluster, directory)}\n" for each in commands())


if __name__ == "__main__":
    FILE.write_text(conversation())
