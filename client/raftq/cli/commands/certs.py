"""`raftq certs`: create the certificates with which nodes authenticate each other."""

import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.hosts.certificates import CA_DAYS, BadCertificate, CertifiedKey, new_ca, new_node
from raftq.cli.inputs.options import AsJson, Commands, require_name
from raftq.common.directories import create_directory, sync_name
from raftq.common.paths import expand_home

app = Commands(help="Create the TLS certificates of a cluster.")
_CA: Final = "ca"


@app.command()
def new(
    node: Annotated[
        list[str],
        typer.Option(
            description="A node id, or id=host,host with the names and addresses that clients use "
            "for it. Repeat for each node."
        ),
    ],
    out: Annotated[Path, typer.Option(description="The output directory.")] = Path("certs"),
    days: Annotated[
        int,
        typer.Option(ge=1, le=CA_DAYS, description="How long the nodes' certificates are valid."),
    ] = 365,
    as_json: AsJson = False,
) -> None:
    """Create ID.crt and ID.key for each node, and a CA in ca.crt and ca.key.

    If the directory already has a CA, that CA signs the new certificates. Existing files are never
    overwritten. Each node needs ca.crt and its own two files. Do not copy ca.key to the nodes.
    """
    hosts: dict[str, list[str]] = {}
    for spec in node:
        name, _, listed = spec.partition("=")
        require_name("node", name)
        if name == _CA or name in hosts:
            output.abort(
                f"node {name!r} is taken: ids must be unique, and {_CA!r} is reserved for the CA"
            )
        hosts[name] = [host for host in listed.split(",") if host]
    try:
        written = _write_all(expand_home(out), hosts, days)
    except (BadCertificate, OSError) as error:
        output.abort(str(error))
    files = [str(path) for path in written]
    output.print_result({"files": files}, "\n".join(files), as_json)


def _write_all(directory: Path, hosts: dict[str, list[str]], days: int) -> list[Path]:
    """Generate everything before writing anything, and return the paths written."""
    now = datetime.now(UTC)
    create_directory(directory, 0o700)
    made: dict[str, CertifiedKey] = {}
    ca = _read_ca(directory)
    if ca is None:
        ca = made[_CA] = new_ca(now)
    for name, listed in hosts.items():
        made[name] = new_node(ca, name, listed, days, now)
    files = {
        directory / f"{name}.{suffix}": content
        for name, identity in made.items()
        for suffix, content in (("crt", identity.certificate), ("key", identity.key))
    }
    for path in files:
        if path.exists():
            raise BadCertificate(f"{path} exists, and nothing is overwritten; move it away first")
    for path, content in files.items():
        _write(path, content)
    return list(files)


def _read_ca(directory: Path) -> CertifiedKey | None:
    """Return the CA in a directory, or None if there is none."""
    certificate, key = directory / f"{_CA}.crt", directory / f"{_CA}.key"
    if not certificate.exists() and not key.exists():
        return None
    for path in (certificate, key):
        if not path.exists():
            raise BadCertificate(f"{path} is missing; a CA needs both ca.crt and ca.key to sign")
    return CertifiedKey(certificate.read_bytes(), key.read_bytes())


def _write(path: Path, content: bytes) -> None:
    """Durably create a file. A key is never readable by other users, not even briefly."""
    mode = 0o600 if path.suffix == ".key" else 0o644
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        os.fchmod(descriptor, mode)  # Override the umask.
        file.write(content)
        file.flush()
        os.fsync(descriptor)
    sync_name(path)
