"""Locate the configuration file. This module is separate so that health checks import little."""

from collections.abc import Mapping
from pathlib import Path


def find(environment: Mapping[str, str]) -> Path | None:
    """Return the configuration file in effect, or None if there is none."""
    here = Path("raftq.toml")
    return next((path for path in (here, user_file(environment)) if path and path.exists()), None)


def user_file(environment: Mapping[str, str]) -> Path | None:
    """Return the path of the per-user file, or None if the user has no home directory."""
    directory, home = environment.get("XDG_CONFIG_HOME", ""), environment.get("HOME", "")
    if not directory and not home:
        return None
    return (Path(directory) if directory else Path(home) / ".config") / "raftq" / "config.toml"
