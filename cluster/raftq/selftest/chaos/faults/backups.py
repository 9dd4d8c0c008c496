"""Backups that are taken while faults are injected."""

import json
import subprocess
from pathlib import Path
from typing import Any, Final

from raftq.common.interpreter import module_command
from raftq.selftest.chaos.faults.fault import FaultList
from raftq.selftest.chaos.harness.arena import Arena
from raftq.selftest.chaos.harness.poller import poll_status

_TIMEOUT_SECONDS: Final = 40
FAULTS: Final = FaultList()


@FAULTS.add("backup-meanwhile", "backups under load, one while the leader dies")
def backup_meanwhile(arena: Arena, _round: int) -> None:
    """Take backups before, during and after a leader crash. Each must be consistent."""
    _take(arena, "calm")
    leader = arena.leader()
    taking = _start(arena, "killed")
    arena.hold(arena.random.uniform(0.1, 0.5))
    arena.note(f"{leader.id} is killed")
    leader.kill_at_once()
    _finish(arena, "killed", taking)
    leader.start()
    arena.hold(0.5)
    _take(arena, "again")


def _take(arena: Arena, name: str) -> None:
    views = [poll_status(node) for node in arena.nodes if node.is_running]
    before = max((view.applied_index for view in views if view is not None), default=0)
    index = _finish(arena, name, _start(arena, name))
    text = f"backup {name} is at index {index}, but {before} had been applied before"
    arena.expect(index >= before, "backup-old", text)


def _start(arena: Arena, name: str) -> subprocess.Popen[str]:
    command = ["backup", "take", str(_file(arena, name)), "--address", arena.cluster.addresses]
    return subprocess.Popen(
        [*module_command("raftq.cli.main"), *command, "--timeout", "30s", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def _finish(arena: Arena, name: str, taking: subprocess.Popen[str]) -> int:
    out, stderr = taking.communicate(timeout=_TIMEOUT_SECONDS)
    taken = taking.returncode == 0
    arena.expect(taken, "no-backup", f"backup {name} exited with {taking.returncode}: {stderr}")
    if not taken:
        return 0
    manifest: dict[str, Any] = json.loads(out)
    index, state_hash = manifest["index"], manifest["state_hash"]
    arena.note(f"backup {name} is at index {index}")
    command = [*module_command("raftq.cli.main"), "backup", "verify", "--json"]
    checked = subprocess.run(
        [*command, str(_file(arena, name))], capture_output=True, text=True, check=False
    )
    found: dict[str, Any] = json.loads(checked.stdout) if checked.returncode == 0 else {}
    same = (found.get("index"), found.get("state_hash")) == (index, state_hash)
    arena.expect(
        same, "backup-damaged", f"{manifest} was taken, {found or checked.stderr} is there"
    )
    seen = arena.poller.hash_at(index)
    text = f"backup {name} has the state {state_hash} at index {index}, a node had {seen}"
    arena.expect(seen in (None, state_hash), "backup-divergence", text)
    return int(index)


def _file(arena: Arena, name: str) -> Path:
    return arena.directory / f"{name}.backup"
