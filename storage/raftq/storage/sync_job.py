"""One group commit: the part of the journal's work that can run on another thread.

A segment is created only after the previous one is completely durable. Its header, its name and an
extent that includes it are durable before anything is written to it. A segment is removed only
after the extent excludes it.
"""

from pathlib import Path
from typing import Final

import msgspec

from raftq.protocol.errors import SyncFailed
from raftq.protocol.limits import KIB
from raftq.storage.files import Files, NoSpace, WritableFile, replace_file
from raftq.storage.segment import Extent, write_extent

_SMALL_BYTES: Final = 64 * KIB


class SyncJob(msgspec.Struct, eq=False):
    """Syncs a written batch, then creates and removes segments. It shares no state with the
    loop."""

    files: Files
    directory: Path
    file: WritableFile | None
    sequence: int
    wrote_bytes: int
    next_segment: tuple[str, bytes] | None
    dropped: str | None
    extent: Extent | None
    is_padded: bool = False
    next_file: WritableFile | None = None
    failure: SyncFailed | None = None
    is_done: bool = False
    lacks_space: bool = False
    """Whether the job has stopped at a full disk, and waits to be run again."""

    @property
    def is_small(self) -> bool:
        """Whether the job is a single sync of a small batch."""
        has_more = self.next_segment is not None or self.dropped is not None
        return not has_more and self.wrote_bytes <= _SMALL_BYTES

    def run(self) -> None:
        """Run the job, blocking.

        Raises:
            NoSpace: A segment or the extent does not fit. The next run continues from there.
            SyncFailed: Never retry after this, because the kernel may have dropped the pages.
        """
        try:
            if self.file is not None:
                if self.next_segment is not None and self.is_padded:
                    self.file.pad(0)  # Only the last segment may end in zeros.
                self.file.sync()
                self.file = None
            if self.next_segment is not None and self.next_file is None:
                self.next_file = create_segment(self.files, self.directory, *self.next_segment)
            if self.extent is not None:
                write_extent(self.files, self.directory, self.extent)
            if self.dropped is not None:
                # The removal is not synced. If a crash undoes it, the extent marks the file as
                # obsolete.
                self.files.remove(self.directory / self.dropped)
        except NoSpace:
            self.lacks_space = True
            raise
        except OSError as error:
            self.failure = sync_failed(self.directory, error)
            raise self.failure from error
        self.is_done = True


def create_segment(files: Files, directory: Path, name: str, header: bytes) -> WritableFile:
    """Durably create a segment with its header, and return it open.

    An existing empty segment is replaced atomically, so one that the extent lists is never absent.
    """
    replace_file(files, directory / name, header)
    return files.open_append(directory / name)


def sync_failed(path: Path, error: OSError) -> SyncFailed:
    """Return the error that stops a node after a failed write."""
    return SyncFailed(
        f"writing to {path} failed: {error.strerror or error}. The node stops, because what it "
        "wrote may be lost; check the disk (space, health), then start the node again",
        path=str(path),
        errno=error.errno,
    )
