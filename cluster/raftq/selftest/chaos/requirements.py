"""Detects which faults this host supports."""

from pathlib import Path

from raftq.selftest.chaos.faults import Fault, Need
from raftq.selftest.chaos.harness.arena import Equipment
from raftq.selftest.chaos.harness.shim import compile_shim, compiler


def missing_equipment(why_not_isolated: str | None) -> dict[Need, str]:
    missing: dict[Need, str] = {}
    if why_not_isolated is not None:
        missing[Need.NETWORK] = missing[Need.DISKS] = why_not_isolated
    if compiler() is None:
        missing[Need.SHIM] = "there is no C compiler (cc, gcc or clang)"
    return missing


def why_left_out(fault: Fault, missing: dict[Need, str]) -> str | None:
    reasons = [
        f"needs {need}: {missing[need]}" for need in Need if need in fault.needs & missing.keys()
    ]
    return "; ".join(reasons) or None


def equip(missing: dict[Need, str], directory: Path) -> Equipment:
    """Return the available equipment, compiling the shim into `directory` if possible."""
    library = None if Need.SHIM in missing else compile_shim(directory)
    return Equipment(Need.NETWORK not in missing, Need.DISKS not in missing, library)
