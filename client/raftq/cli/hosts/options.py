"""The options, argument checks and error reporting that the `raftq host` commands share."""

import shlex
import socket
from collections.abc import Generator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.hosts.certificates import ExpiredCa
from raftq.cli.hosts.directory import SETTINGS_FILE, HostDirectory
from raftq.common.paths import expand_home
from raftq.common.system_errors import explained

DEFAULT_DIRECTORY: Final = Path("/etc/raftq")
Directory = Annotated[Path, typer.Option(description="The configuration directory.")]
Compose = Annotated[
    bool,
    typer.Option(
        "--compose", envvar="RAFTQ_COMPOSE", description="Compose runs the node, not systemd."
    ),
]


def url_file(directory: Path, client: str, compose: bool) -> str:
    """Return the path of the URL file for `client`, which is "app" or "admin"."""
    return str(directory / client / ("compose.url" if compose else "cluster.url"))


def checked_host(text: str) -> str:
    """Return the normalized host, or exit if it is local to this machine or does not resolve."""
    host = text.strip("[]").lower()
    is_local = host == "localhost"
    with suppress(ValueError):
        is_local = ip_address(host).is_loopback or ip_address(host).is_unspecified
    if is_local:
        output.abort(f"other machines cannot reach a host as {text}", "use its name or address")
    try:
        socket.getaddrinfo(host, None)
    except OSError, UnicodeError:
        output.abort(f"cannot resolve {text!r}", "use a DNS name or an IP address, without a port")
    return host


def scp_command(source: str, host: str, target: str = "") -> str:
    name = f"[{host}]" if ":" in host else host  # scp needs brackets around an IPv6 address.
    return shlex.join(["scp", source, f"{name}:{target}"])


@contextmanager
def changing_host(directory: Path, by_hand: str) -> Generator[HostDirectory]:
    """Open a host's directory, and exit with advice if its files cannot be changed.

    `by_hand` is the advice for a setup that `raftq host` does not manage.
    """
    directory = expand_home(directory).absolute()
    try:
        if not (directory / SETTINGS_FILE).exists():
            output.abort(f"`raftq host init` has not set up {directory}", by_hand)
        yield HostDirectory(directory)
    except ExpiredCa as error:
        output.abort(str(error), "replace it with `raftq host replace-ca trust --force`")
    except ValueError as error:
        output.abort(str(error), by_hand)
    except OSError as error:
        advice = "run this command as root" if isinstance(error, PermissionError) else by_hand
        output.abort(explained(error), advice, output.EXIT_FAILED)
