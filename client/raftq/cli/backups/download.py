"""Download a backup to `FILE.new`, then sync, verify and rename it.

A failed download restarts from the beginning. It cannot be resumed, because each request returns
the state at a different log index.
"""

import errno
import fcntl
import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTP_PORT, HTTPS_PORT, HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, NoReturn, cast

import typer

from raftq.cli import output
from raftq.cli.inputs.config_file import client_settings
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import dial_blocking
from raftq.client.transport.identity import ADDRESS_MAP_ADVICE, other_cluster
from raftq.common.directories import sync_directory
from raftq.protocol import limits
from raftq.protocol.errors import NoLeader, NotReady, UnavailableError, error_from_code
from raftq.storage.inspect import inspect_path

_PIECE_BYTES: Final = 256 * 1024
_READ_TIMEOUT_SECONDS: Final = 30.0
_PAUSE_SECONDS: Final = 0.2
_BARRIER_SECONDS: Final = 10.0
_METADATA_FIELDS: Final = ("index", "state_hash", "cluster_id", "node", "taken_at_ms")


class Sources(NamedTuple):
    http_addresses: list[str]
    cluster_id: str | None = None
    """The cluster that advertised them, or None if the user gave them."""


class _TryAgain(Exception):
    """This download failed, but another one may succeed. If none does, `kind` is reported."""

    def __init__(self, reason: str, kind: type[UnavailableError] = NotReady) -> None:
        super().__init__(reason)
        self.kind: Final = kind


class _NoResponse(_TryAgain):
    """The node did not respond. As for any other read, this is reported as `no_leader`."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, NoLeader)


def download(
    file: Path,
    choose: Callable[[], Sources],
    consistency: str,
    timeout: float,
    address: str = "",
    complete: Callable[[dict[str, object]], dict[str, object]] = lambda _: {},
) -> dict[str, object]:
    """Download a backup and return its metadata, or exit with an error.

    `choose` returns the HTTP addresses to try, and is called before each round of attempts.
    `timeout` limits all rounds together, in seconds. `address` is the value of `--address`, which
    determines the credentials. `complete` receives the metadata before the file gets its final
    name, and returns more of it, in which "file" can choose another final name.
    """
    temporary = file.with_name(file.name + ".new")
    try:
        with open(temporary, "ab", opener=open_private) as target:
            try:
                fcntl.flock(target, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                output.abort(f"another backup to {file} is being taken", code=output.EXIT_FAILED)
            try:
                metadata = _try_until(target, choose, consistency, timeout, address)
                metadata = {"file": str(file), **metadata, **complete(metadata)}
                os.replace(temporary, str(metadata["file"]))
            except BaseException:
                temporary.unlink(missing_ok=True)
                raise
        sync_directory(file.parent)
        return metadata
    except OSError as error:
        abort_unwritable(file, error)
    except KeyboardInterrupt:
        output.notify("interrupted; nothing was kept")
        raise typer.Exit(output.EXIT_INTERRUPTED) from None


def measure(
    choose: Callable[[], Sources], consistency: str, timeout: float, address: str
) -> dict[str, object]:
    """Like `download`, but write nothing, and return only the size, index and extra groups."""
    return _try_until(None, choose, consistency, timeout, address)


def abort_unwritable(file: Path, error: OSError) -> NoReturn:
    """Exit with `error` as the cause, by which a caller recognizes a full disk."""
    output.notify(f"raftq: {file} cannot be written: {error}")
    raise typer.Exit(output.EXIT_FAILED) from error


def open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)  # A backup contains every payload.


@output.exit_on_error()
def _try_until(
    target: BinaryIO | None,
    choose: Callable[[], Sources],
    consistency: str,
    timeout: float,
    address: str,
) -> dict[str, object]:
    deadline = time.monotonic() + timeout
    credentials = client_settings(address, os.environ).dial_settings(os.environ)
    last = ""
    kind: type[UnavailableError] = NoLeader
    foreign: dict[str, str] = {}
    while True:
        addresses, cluster_id = choose()
        for http in [http for http in addresses if http not in foreign]:
            try:
                metadata = _attempt(target, http, consistency, deadline, credentials)
                if target is None or cluster_id is None or metadata["cluster_id"] == cluster_id:
                    return metadata
                if cluster_id:
                    foreign[http] = other_cluster(str(metadata["cluster_id"]), cluster_id)
                raise _TryAgain(foreign.get(http, "its cluster is unconfirmed; pass it as --http"))
            except _TryAgain as error:
                # An attempt that the deadline cut short explains less than an earlier one.
                is_cut_short = isinstance(error, _NoResponse) and time.monotonic() >= deadline
                if not (last and is_cut_short):
                    last, kind = f"{http}: {error}", error.kind
        if addresses and all(http in foreign for http in addresses):
            text = f"{addresses[0]} is advertised, but {foreign[addresses[0]]}"
            output.abort(text, f"{ADDRESS_MAP_ADVICE}, or pass --http", output.EXIT_FAILED)
        if time.monotonic() + _PAUSE_SECONDS >= deadline:
            last = last or "no reachable node reports an HTTP address"
            raise kind(f"no backup could be taken in time; last error: {last}")
        time.sleep(_PAUSE_SECONDS)


def _attempt(
    target: BinaryIO | None,
    http: str,
    consistency: str,
    deadline: float,
    credentials: ClientCredentials,
) -> dict[str, object]:
    """Download and verify a backup from one node. A `RaftqError` means that retrying is futile."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise _NoResponse("there was no time left")
    credentials.reread_blocking()
    try:
        connection = _NodeConnection(http, min(_READ_TIMEOUT_SECONDS, left), credentials)
    except (ValueError, HTTPException) as error:
        raise _NoResponse(str(error)) from None
    try:
        # The node must give up first, so that its reason arrives before the connection times out.
        barrier_seconds = min(_BARRIER_SECONDS, left / 2)
        response = connection.request_backup(consistency, barrier_seconds)
        received = _receive(response, target, deadline)
    except _DiskError:
        raise
    except (HTTPException, OSError) as error:
        raise _TryAgain(str(error) or type(error).__name__) from None
    finally:
        connection.close()
    metadata: dict[str, object] = {"bytes": received}
    if target is not None:
        os.fsync(target)
        metadata |= _verified(Path(target.name))
    elif (index := response.getheader("Raftq-Applied-Index", "")).isdecimal():
        metadata["index"] = int(index)
    else:
        raise _TryAgain("the response is not a backup")
    if extra := response.getheader("Raftq-Extra-Groups"):
        metadata["extra_groups"] = [int(number) for number in extra.split(",")]
    return metadata


class _NodeConnection(HTTPConnection):
    """A connection that follows the address map, and verifies the node's own name with TLS."""

    def __init__(self, address: str, timeout: float, credentials: ClientCredentials) -> None:
        self.default_port = HTTP_PORT if credentials.tls is None else HTTPS_PORT
        super().__init__(address, timeout=timeout)
        self._credentials = credentials

    def connect(self) -> None:
        self.sock = dial_blocking((self.host, self.port), self._credentials, self.timeout)

    def request_backup(self, consistency: str, timeout: float) -> HTTPResponse:
        query = f"consistency={consistency}&timeout_ms={max(int(timeout * 1_000), 1)}"
        token = self._credentials.token
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        try:
            self.request("GET", f"/v1/backup?{query}", headers=headers)
            response = self.getresponse()
        except (HTTPException, OSError) as error:
            raise _NoResponse(str(error) or type(error).__name__) from None
        if response.status != 200:
            raise _response_error(response)
        return response


class _DiskError(OSError):
    """The file could not be written, so trying another node will not help."""


def _response_error(response: HTTPResponse) -> Exception:
    """Convert an HTTP problem document into an exception."""
    body = response.read(65_536)
    try:
        problem = cast("dict[str, object]", json.loads(body))
        error = error_from_code(str(problem["code"]), str(problem["detail"]), {})
    except ValueError, LookupError, TypeError:
        return _TryAgain(f"HTTP status {response.status}")
    if isinstance(error, UnavailableError):
        return _TryAgain(error.message, type(error))
    return error if 400 <= response.status < 500 else _TryAgain(f"{error.code}: {error.message}")


def _receive(response: HTTPResponse, target: BinaryIO | None, deadline: float) -> int:
    """Write the response body to the file, if there is one, and return its size."""
    if target is not None:
        os.ftruncate(target.fileno(), 0)
    received = 0
    while piece := response.read(_PIECE_BYTES):
        if target is not None:
            _write(target.fileno(), piece)
        received += len(piece)
        if time.monotonic() > deadline:
            raise TimeoutError("the download timed out")
    return received


def _write(target: int, piece: bytes) -> None:
    try:
        check_reserve(target, len(piece))
        rest = memoryview(piece)
        while rest:
            rest = rest[os.write(target, rest) :]
    except OSError as error:
        raise _DiskError(error.errno, error.strerror) from error


def usable_bytes(descriptor: int) -> int:
    """Return the free space minus the journal reserve of a node on that disk."""
    disk = os.fstatvfs(descriptor)
    return disk.f_bavail * disk.f_frsize - limits.JOURNAL_RESERVE_BYTES


def check_reserve(target: int, size: int) -> None:
    if size > usable_bytes(target):
        left = limits.JOURNAL_RESERVE_BYTES // limits.MIB
        raise OSError(errno.ENOSPC, f"the last {left} MiB of a disk are reserved for nodes")


def _verified(path: Path) -> dict[str, object]:
    """Check every record and the trailer of a backup, and return its metadata."""
    with suppress(OSError, ValueError):
        (report,) = inspect_path(path)
        if report.kind == "backup" and not report.error:
            return {name: report.details[name] for name in _METADATA_FIELDS}
    raise _TryAgain("the response is not a complete backup")
