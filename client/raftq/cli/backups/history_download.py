"""Download the history that belongs to a backup, page by page, as a peer would copy it."""

import asyncio
import os
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import BinaryIO, Final, cast

import msgspec
from msgspec import structs

from raftq.cli import output
from raftq.cli.backups.download import abort_unwritable, check_reserve, open_private
from raftq.cli.inputs.config_file import client_settings
from raftq.cli.inputs.options import GroupOptions
from raftq.client.transport.connection import Connection, open_connection
from raftq.client.transport.endpoints import parse_addresses
from raftq.client.transport.identity import ClusterIdentity
from raftq.common.directories import sync_directory
from raftq.history import backup_file
from raftq.history.messages import (
    Answer,
    GetPage,
    GetStatus,
    PeerCall,
    PeerRequest,
    RowPage,
    encode,
)
from raftq.protocol.errors import Conflict, RaftqError, StorageError
from raftq.protocol.history import HistoryCall, HistoryContent
from raftq.protocol.replies import ClusterStatus

_REQUEST_SECONDS: Final = 10.0
_ADVICE: Final = "if the history is switched off on purpose, omit --history"


def download_history(
    backup: Path, metadata: Mapping[str, object], address: str, seconds: float, group: int | None
) -> dict[str, object]:
    """Write and verify the history file of a backup and return its summary, or exit with an error.

    `seconds` limits the whole download.
    """
    header = msgspec.convert(metadata, backup_file.Header)
    cluster = GroupOptions(address, group=group).run(lambda client: client.cluster())
    if cluster.cluster_id != header.cluster_id:
        advice = "--http and --address must belong to the same cluster"
        output.abort("the history would come from another cluster than the backup", advice)
    file = backup_file.history_path(backup)
    temporary = file.with_name(file.name + ".new")
    try:
        with open(temporary, "wb", opener=open_private) as target:
            _Download(header, address, target).run(cluster, seconds)
            target.flush()
            os.fsync(target.fileno())
        summary = backup_file.verify(temporary, header)
        os.replace(temporary, file)
        sync_directory(file.parent)  # The backup must not appear without its history.
    except StorageError as error:
        output.abort(error.message, code=output.EXIT_FAILED)
    except OSError as error:
        abort_unwritable(file, error)
    finally:
        temporary.unlink(missing_ok=True)
    return {"history_file": str(file), **summary}


def measure_history(index: int, address: str, seconds: float, group: int | None) -> int:
    """Return the size of the history of a backup at `index`, or exit with an error."""
    cluster = GroupOptions(address, group=group).run(lambda client: client.cluster())
    download = _Download(backup_file.Header(cluster.cluster_id, index), address, target=None)
    download.run(cluster, seconds)
    return download.size_bytes


class _Download:
    """Copies a history to `target`. Without one, it only counts the bytes."""

    def __init__(self, header: backup_file.Header, address: str, target: BinaryIO | None) -> None:
        self.size_bytes = 0
        self._header = header
        self._secrets = client_settings(address, os.environ).dial_settings(os.environ)
        self._target = target
        self._failures: dict[str, str] = {}

    def run(self, cluster: ClusterStatus, seconds: float) -> None:
        # Prefer followers, to keep the load off the leader.
        nodes = sorted(cluster.nodes, key=lambda node: node.role != "follower")
        sources = [x.native_address for x in nodes if x.reachable and x.native_address]
        if failure := output.run(lambda: self._copy_best(sources, seconds)):
            output.abort(f"cannot copy the history: {failure}", _ADVICE, output.EXIT_FAILED)

    async def _copy_best(self, sources: list[str], seconds: float) -> str:
        """Copy the most complete history that can be read. Return why none could, or ""."""
        try:
            async with asyncio.timeout(seconds):
                missing = await asyncio.gather(*map(self._missing_entries, sources))
                usable = {x: n for x, n in zip(sources, missing, strict=True) if n >= 0}
                for source in sorted(usable, key=usable.__getitem__):
                    try:
                        await self._copy(source)
                        return ""
                    except RaftqError as error:
                        self._failures[source] = error.message
        except TimeoutError:
            return "it took too long; raise --timeout"
        reasons = "; ".join(f"{source}: {text}" for source, text in self._failures.items())
        return output.safe(reasons) or "no node is reachable"

    async def _missing_entries(self, source: str) -> int:
        """Return how many entries of the backup a node's history lacks, or -1 if it is unusable."""
        try:
            with closing(await self._connect(source)) as connection:
                gaps = (await self._ask(connection, GetStatus())).status.gaps
        except RaftqError as error:
            self._failures[source] = error.message
            return -1
        return sum(max(min(gap.through, self._header.index) - gap.after, 0) for gap in gaps)

    async def _copy(self, source: str) -> None:
        self.size_bytes = 0
        write = self._begin_file()
        with closing(await self._connect(source)) as connection:
            first = last = (await self._ask(connection, GetStatus())).status
            cursor: tuple[int, int] | None = (0, 0)
            while cursor is not None:
                request = GetPage(0, self._header.index, cursor, with_timelines=True)
                answer = await self._ask(connection, request)
                page, last = msgspec.msgpack.decode(answer.body, type=RowPage), answer.status
                if last.history_id != first.history_id:
                    raise Conflict("the node has replaced its history")
                if page.rows:
                    self.size_bytes += len(answer.body)
                    write(page, len(answer.body))
                cursor = page.next_cursor
        # The copy may lack the rows of a gap that closed in the meantime.
        write(backup_file.End(structs.replace(last, gaps=first.gaps)), 0)

    def _begin_file(self) -> Callable[[RowPage | backup_file.End, int], None]:
        """Empty the target, and return a function that adds a frame of about a given size."""
        if (target := self._target) is None:
            return lambda _frame, _size_bytes: None
        target.seek(0)
        target.truncate()
        writer = backup_file.HistoryFileWriter(target, self._header)

        def write(frame: RowPage | backup_file.End, size_bytes: int) -> None:
            check_reserve(target.fileno(), size_bytes)
            writer.add(frame)

        return write

    async def _connect(self, source: str) -> Connection:
        (address,) = parse_addresses(source)
        identity = ClusterIdentity(cluster_id=self._header.cluster_id)
        connection, _ = await open_connection(
            address, "raftq-cli", _REQUEST_SECONDS, credentials=self._secrets, identity=identity
        )
        return connection

    async def _ask(self, connection: Connection, request: PeerRequest) -> Answer:
        call = HistoryCall(encode(PeerCall(request, self._header.index)))
        # The node limits its read, and the connection ends if the transfer stops making progress.
        reply = await connection.call(call, int(_REQUEST_SECONDS * 1_000))
        answer = msgspec.msgpack.decode(cast(HistoryContent, reply).content, type=Answer)
        if answer.status.through < self._header.index:
            raise Conflict(f"its history is not being written: {answer.status.problem}")
        return answer
