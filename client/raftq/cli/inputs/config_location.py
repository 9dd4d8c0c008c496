"""Locate the configuration file. This module is separate so that health checks import little."""

from collections.abc import Mapping
from pathlib import Path


def find(environment: Mapping[str, str]) -> Path | None:
    """Return the configuration file in effect, or None if there is none."""
    paths = [Path("raftq.toml")]
    if environment.get("XDG_CONFIG_HOME"):
        paths.append(Path(environment["XDG_CONFIG_HOME"], "raftq/config.toml"))
    elif environment.get("HOME"):
        paths.append(Path(environment["HOME"], ".config/raftq/config.toml"))
    return next((path for path in paths if path.exists()), None)
