"""The places in which `Offload` keeps objects. `buckets` has the object stores."""

import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

from raftq.app.errors import StoreUnavailable
from raftq.common.directories import sync_directory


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
            raise unavailable(self, action, str(error)) from None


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


def unavailable(store: OffloadStore, action: str, reason: str) -> StoreUnavailable:
    return StoreUnavailable(f"cannot {action} offloaded values in {store.location}: {reason}")
