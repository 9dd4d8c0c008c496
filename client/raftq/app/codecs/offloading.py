"""The codec that keeps large values outside the cluster, its stores, and references to values."""

import os
import pickle
import re
import struct
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast
from urllib.parse import urlsplit
from uuid import UUID

from raftq.app.errors import StoreUnavailable, UndecodableValue
from raftq.client.arguments.sizes import Size, size_bytes
from raftq.client.transport.forks import PerProcess, after_fork, notice_fork
from raftq.common.directories import sync_directory
from raftq.common.interpreter import module_command
from raftq.common.paths import expand_home
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.encoded import PREFIX, EncodedForm

if TYPE_CHECKING:
    from raftq.app.codecs.bucket_requests import Requests

_REQUESTS_MODULE: Final = "raftq.app.codecs.bucket_requests"
_SCHEMES: Final = ("s3", "s3a", "gs", "az", "adl", "azure", "abfs", "abfss", "https")
_HELPERS_IDLE_MAX: Final = 2
_REASON_CHARACTERS_MAX: Final = 500
VALUE_BYTES_MAX: Final = 256 * limits.MIB
"""The limit of an offloaded value. A worker holds several copies of it in memory."""
_FIELDS: Final = struct.Struct(">16sQ32s")


class OffloadStore(Protocol):
    """Objects with paths of the form `directory/name`.

    The methods block, are thread-safe, and raise StoreUnavailable.
    """

    @property
    def location(self) -> str: ...

    def put(self, path: str, content: bytes) -> None:
        """Write an object atomically and durably."""
        ...

    def get(self, path: str) -> bytes | None:
        """Return an object, or None if it does not exist."""
        ...

    def paths(self, directory: str) -> list[str]: ...

    def delete(self, path: str) -> None:
        """Delete an object if it exists."""
        ...


class DirectoryStore:
    """A directory that all hosts share. obstore's own local store does not call fsync."""

    def __init__(self, location: str) -> None:
        self._root: Final = Path(location).absolute()  # A task may change the working directory.
        self.location: Final = str(self._root)

    def put(self, path: str, content: bytes) -> None:
        file = self._root / path
        partial = file.with_suffix(f".{os.urandom(8).hex()}.partial")
        with self._reporting("write"):
            created = [parent for parent in file.parents if not parent.exists()]
            file.parent.mkdir(parents=True, exist_ok=True)
            try:
                with partial.open("wb") as output:
                    output.write(content)
                    output.flush()
                    os.fsync(output.fileno())
                partial.replace(file)
            finally:
                partial.unlink(missing_ok=True)
            # Another writer may have created the task's directory, and not have synced it yet.
            for directory in {file.parent, self._root, *(new.parent for new in created)}:
                sync_directory(directory)

    def get(self, path: str) -> bytes | None:
        with self._reporting("read"), suppress(FileNotFoundError):
            return (self._root / path).read_bytes()
        return None

    def paths(self, directory: str) -> list[str]:
        with self._reporting("list"), suppress(FileNotFoundError):
            return [f"{directory}/{file.name}" for file in (self._root / directory).iterdir()]
        return []

    def delete(self, path: str) -> None:
        file = self._root / path
        with self._reporting("delete"):
            file.unlink(missing_ok=True)
        with suppress(OSError):  # It has other objects.
            file.parent.rmdir()

    @contextmanager
    def _reporting(self, action: str) -> Generator[None]:
        try:
            yield
        except OSError as error:
            raise _unavailable(self, action, str(error)) from None


class MemoryStore:
    """The store of an App in testing mode."""

    def __init__(self) -> None:
        self.location: Final = "the memory of this test"
        self._objects: Final[dict[str, bytes]] = {}

    def put(self, path: str, content: bytes) -> None:
        self._objects[path] = content

    def get(self, path: str) -> bytes | None:
        return self._objects.get(path)

    def paths(self, directory: str) -> list[str]:
        return [path for path in list(self._objects) if path.startswith(f"{directory}/")]

    def delete(self, path: str) -> None:
        self._objects.pop(path, None)


def _unavailable(store: OffloadStore, action: str, reason: str) -> StoreUnavailable:
    return StoreUnavailable(f"cannot {action} offloaded values in {store.location}: {reason}")


class _Process:
    has_forked_obstore = False


def _after_fork() -> None:
    _Process.has_forked_obstore = "obstore" in sys.modules


after_fork(_after_fork)


class BucketStore:
    """An object store at a URL, such as S3, also for forked processes. It connects on first use.

    obstore runs its requests on threads that a fork does not copy, so it hangs in the child of a
    process that has used it. Such a child sends its requests to helper processes instead.
    """

    def __init__(self, url: str, options: dict[str, Any]) -> None:
        parts = urlsplit(url)
        if parts.scheme not in _SCHEMES:
            raise InvalidRequest(
                f"Offload does not support {parts.scheme}:// URLs; expected a directory's path, or "
                "a URL such as s3://…, gs://… or az://…"
            )
        if find_spec("obstore") is None:
            raise InvalidRequest("Offload to a URL needs obstore: pip install obstore")
        self.location: Final = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
        """The URL without the parts that may be credentials."""
        self._settings: Final = url, options
        self._requests: Requests | None = None
        self._idle_helpers: Final = PerProcess(list[_Helper])
        """A fork must not use the helpers of its parent."""

    def put(self, path: str, content: bytes) -> None:
        self._request("write", "put", path, content)

    def get(self, path: str) -> bytes | None:
        return cast("bytes | None", self._request("read", "get", path))

    def paths(self, directory: str) -> list[str]:
        return cast("list[str]", self._request("list", "paths", directory))

    def delete(self, path: str) -> None:
        self._request("delete", "delete", path)

    def _request(self, action: str, method: str, *arguments: object) -> object:
        notice_fork()
        try:
            if _Process.has_forked_obstore:
                return self._request_in_helper(method, arguments)
            if self._requests is None:
                from raftq.app.codecs.bucket_requests import Requests

                self._requests = Requests(*self._settings)
            return getattr(self._requests, method)(*arguments)
        except Exception as error:  # obstore has no common base class, and credentials run code.
            reason = _reason(str(error) or type(error).__name__)
            raise _unavailable(self, action, reason[:_REASON_CHARACTERS_MAX]) from None

    def _request_in_helper(self, method: str, arguments: tuple[object, ...]) -> object:
        """Make a request in a reusable helper process, because obstore hangs after a fork."""
        idle = self._idle_helpers.get()
        try:
            helper = idle.pop()
        except IndexError:
            helper = _Helper(*self._settings)
        try:
            result, error = helper.exchange(method, arguments)
        except BaseException:
            helper.close()  # Its pipes may be in the middle of a message.
            raise
        if len(idle) < _HELPERS_IDLE_MAX:
            idle.append(helper)
        else:
            helper.close()
        if error is not None:
            raise OSError(error)
        return result


def _reason(error: str) -> str:
    """Summarize an error of obstore. A URL's query and the rest of an XML body have credentials."""
    message, _, details = error.partition("\n\nDebug source:")
    before_body = re.split(r"<\?xml|<Error", message)[0]
    request = re.sub(r"\?\S+", "", before_body).rstrip(": ")
    from_store = re.findall("<(?:Code|Message)>([^<]*)", message)
    from_network = re.findall(r'(?<=message: ")[^"]+|TimedOut|InvalidCertificate', details)
    summary = ": ".join([request, *(from_store or from_network[-1:])])
    return " ".join(summary.split())


class _Helper:
    """A new process that makes one request at a time. It exits when this process does."""

    def __init__(self, url: str, options: dict[str, Any]) -> None:
        self._provider: Final[Any] = options.get("credential_provider")
        if self._provider is not None:
            # It may not be picklable, so it stays here. obstore also reads two of its attributes.
            names = [name for name in ("config", "prefix") if hasattr(self._provider, name)]
            attributes = {name: getattr(self._provider, name) for name in names}
            options = options | {"credential_provider": attributes}
        self._unsent = pickle.dumps((url, options))
        command = module_command(_REQUESTS_MODULE, safe_path=True)
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def exchange(self, method: str, arguments: tuple[object, ...]) -> tuple[object, str | None]:
        requests, replies = self._process.stdin, self._process.stdout
        assert requests is not None
        assert replies is not None
        requests.write(self._unsent)
        self._unsent = b""
        pickle.dump((method, arguments), requests)
        requests.flush()
        while (reply := pickle.load(replies)) is None:  # The helper asks for credentials.
            pickle.dump(self._provider(), requests)
            requests.flush()
        return cast("tuple[object, str | None]", reply)

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


class Offload:
    """Keeps large arguments, results, step values and signals in a directory or an object store.

    The cluster stores only a reference, so a value may have up to 256 MiB. Every producer and
    worker of the App needs access to the same store. Objects are deleted only by `Job.erase` and by
    the store's own expiry. In testing mode, they are kept in memory.

    Example:
        >>> from raftq.codecs import Offload
        >>> app = App(codecs=[Offload("/mnt/shared/tasks", above="64KiB")])

    Args:
        location: A directory, which is created if necessary, or a URL such as "s3://bucket/tasks",
            "gs://…" or "az://…". A URL needs `pip install obstore`.
        above: Larger values are offloaded. Defaults to 64 KiB. A smaller value is offloaded only if
            the cluster has no space for it.
        store_options: For a URL, the keyword arguments of `obstore.store.from_url`, such as
            `endpoint` and `client_options`. By default, credentials come from the environment.

    Raises:
        InvalidRequest: An argument is invalid, or obstore is needed but not installed.
    """

    def __init__(
        self, location: str | os.PathLike[str], *, above: Size = "64KiB", **store_options: Any
    ) -> None:
        self.above_bytes: Final = size_bytes(above)
        self._store: Final = _store_at(os.fspath(location), store_options)

    def __repr__(self) -> str:
        return f"<Offload to {self._store.location}>"


def _store_at(location: str, options: dict[str, Any]) -> OffloadStore:
    if "://" in location:
        return BucketStore(location, options)
    if not location:
        raise InvalidRequest("the location of Offload is empty; expected a directory or a URL")
    if options:
        raise InvalidRequest(f"Offload to a directory has no option {next(iter(options))!r}")
    try:
        return DirectoryStore(str(expand_home(location)))
    except OSError as error:
        raise InvalidRequest(f"the location of Offload is {location!r}: {error.strerror}") from None


def directory_of(task_id: bytes) -> str:
    """Return the path under which a store has the objects of a task."""
    return str(UUID(bytes=task_id))


class Reference(NamedTuple):
    """Identifies an object. It belongs to one task, so that erasing the task can delete it."""

    task_id: bytes
    size_bytes: int
    digest: bytes

    @classmethod
    def to(cls, task_id: bytes, content: bytes) -> "Reference":
        return cls(task_id, len(content), sha256(content).digest())

    @classmethod
    def parse(cls, stored: bytes) -> "Reference":
        try:
            return cls(*_FIELDS.unpack(stored[len(PREFIX) + 1 :]))
        except struct.error:
            raise UndecodableValue("the reference to an offloaded value is damaged") from None

    def stored(self, form: EncodedForm) -> bytes:
        return PREFIX + form + _FIELDS.pack(*self)

    @property
    def path(self) -> str:
        return f"{directory_of(self.task_id)}/{self.digest.hex()}"

    def load(self, store: OffloadStore) -> bytes:
        """Return the verified content, or raise UndecodableValue or StoreUnavailable."""
        content = store.get(self.path)
        if content is None:
            raise UndecodableValue(
                f"the offloaded value {self.path} is not in {store.location}: it has expired or "
                "was erased, or it was written to another store; put it there and retry"
            )
        if Reference.to(self.task_id, content) != self:
            raise UndecodableValue(
                f"the offloaded value {self.path} in {store.location} was changed; restore it "
                "from a backup"
            )
        return content
