"""The Raft log, with the current term and vote.

`RaftLog` writes every change to the `Journal`, and every term and vote to the `VoteFile`. It keeps
the term and size of each entry in memory, but only the newest commands.

Invariants:
- The log is contiguous. It starts at index 1, or at the entry before the snapshot's last one.
- Nothing at or below the commit index is ever truncated.
- The commit index is not stored, so a torn journal cannot contradict it. A restarted node learns it
  from the leader.
"""

from array import array
from collections.abc import Iterator
from contextlib import suppress

from raftq.consensus.raft.log_entries import LogEntry, NewestCommands, StoredEntry
from raftq.consensus.raft.member_list import ENTRY_MEMBERS, MemberHistory, MemberList
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord
from raftq.storage.files import NoSpace
from raftq.storage.journal import Journal, JournalEntry
from raftq.storage.record import how_to_rebuild, missing
from raftq.storage.snapshots import SnapshotMeta
from raftq.storage.sync_job import sync_failed
from raftq.storage.vote import VoteFile


class RaftLog:
    """The log entries of one node.

    Args:
        snapshot: The metadata of the newest durable snapshot, if there is one.
        sync_each: Sync each entry before it is counted. A single voter needs this, because it has
            no follower whose ack could be held until the disk has the entry.
        members: Is notified of each member list in the log.
    """

    def __init__(
        self,
        journal: Journal,
        vote: VoteFile,
        snapshot: SnapshotMeta | None,
        *,
        sync_each: bool,
        members: MemberHistory | None = None,
    ) -> None:
        self.journal = journal
        self._vote = vote
        self.sync_each = sync_each
        self.members = members or MemberHistory(MemberList({}))
        self._commit_index = 0
        self.first_index = journal.first_index
        self._terms: array[int] = array("Q")
        self._sizes: array[int] = array("I")
        self._newest = NewestCommands()
        self._last: JournalEntry | None = None
        self._snapshot_commands: dict[int, bytes] = {}
        """The last two commands of the snapshot, which the journal may lack."""
        if journal.last_index and journal.term_at(journal.last_index) > vote.term:
            # Terms are stored before they are used, so the vote file must be the newer one.
            raise CorruptRecord(
                f"the log in {journal.directory} holds term {journal.term_at(journal.last_index)}, "
                f"the vote file {vote.term}: that file was lost or replaced. "
                f"{how_to_rebuild(journal.directory.parent)}",
                term=vote.term,
            )
        if snapshot is not None:
            self.members.loaded(snapshot.configuration)
            self.members.cleared()
            self._reconcile(snapshot)
        elif journal.last_index:
            _check_first_index(journal)
            self._load_journal(journal.first_index)
        self.last_index = self.first_index + len(self._terms) - 1
        self.payload_bytes = sum(self._sizes)
        """The total size of all commands in the log."""
        self._find_members()

    def _reconcile(self, snapshot: SnapshotMeta) -> None:
        """Start the log at the snapshot, and keep every entry after it.

        A node may crash between writing a snapshot and compacting the log, or between installing a
        received snapshot and resetting the log. PySyncObj would clear the log in both cases. In the
        first, that would lose entries that this node has acknowledged.
        """
        journal, last_index = self.journal, snapshot.last_index
        first, is_empty = journal.first_index, not journal.last_index
        is_inside = not is_empty and first <= last_index <= journal.last_index
        is_held = is_inside and journal.term_at(last_index) == snapshot.last_term
        if not is_empty and first > last_index + 1:
            raise CorruptRecord(
                f"the log in {journal.directory} begins at index {first}, but the snapshot ends at "
                f"{last_index}: a segment of the journal is missing, or the snapshot was replaced. "
                f"{how_to_rebuild(journal.directory.parent)}",
                index=last_index + 1,
            )
        is_continued = is_held or (not is_empty and first == last_index + 1)
        if not is_continued:
            journal.reset()
        self.first_index = snapshot.previous_index
        for index, term, command in (
            (snapshot.previous_index, snapshot.previous_term, snapshot.previous_command),
            (last_index, snapshot.last_term, snapshot.last_command),
        ):
            self._terms.append(term)
            self._sizes.append(len(command))
            self._snapshot_commands[index] = command
            if not is_continued:
                journal.append(index, term, command)
        self._last = JournalEntry(snapshot.last_command, last_index, snapshot.last_term)
        if is_continued:
            self._load_journal(last_index + 1)

    def _load_journal(self, first_index: int) -> None:
        """Load the journal's entries from an index on."""
        for index in range(first_index, self.journal.last_index + 1):
            self._terms.append(self.journal.term_at(index))
            self._sizes.append(self.journal.bytes_at(index))
        if first_index <= self.journal.last_index:
            self._last = self.journal.read(self.journal.last_index)

    def _find_members(self) -> None:
        """Report the log's member lists. The first entry activates the snapshot's list."""
        if not self._terms:
            return
        candidates = {self.first_index, *self._snapshot_commands}
        candidates.update(self.journal.indexes_of(bytes([ENTRY_MEMBERS])))
        for index in sorted(candidates):
            if self.first_index <= index <= self.last_index:
                self.members.added(index, self._command(index))

    # ------------------------------------------------------------ reading

    @property
    def last_term(self) -> int:
        return self._terms[-1]

    @property
    def stored_term(self) -> int:
        """The newest term in which this node took part, or 0."""
        return self._vote.term

    @property
    def voted_for(self) -> str | None:
        return self._vote.voted_for

    @property
    def last_entry(self) -> LogEntry:
        assert self._last is not None, "the log is empty"
        return self._last

    def term_at(self, index: int) -> int:
        """Return the term of an entry between `first_index` and `last_index`."""
        return self._terms[index - self.first_index]

    def entries_from(self, index: int) -> Iterator[LogEntry]:
        return (self.entry_at(at) for at in range(index, self.last_index + 1))

    def entries(self, index: int, count: int | None) -> list[LogEntry]:
        """Return `count` entries from an index on, or about one message's worth if it is None."""
        last_index = self.last_index
        if index == last_index and count != 0 and self._last is not None:
            return [self._last]
        if count is None:
            return self._batch(index)
        return [self.entry_at(at) for at in range(index, min(index + count, last_index + 1))]

    def command_at(self, index: int) -> bytes:
        """Return an entry's command, or raise `CorruptRecord` if it is damaged."""
        assert self.first_index <= index <= self.last_index, f"entry {index} is not in the log"
        return self._newest.get(index) or self._command(index)

    def _command(self, index: int) -> bytes:
        command = self._newest.get(index)
        if command is None:
            command = self._snapshot_commands.get(index)
        return self.journal.read(index).command if command is None else command

    def entry_at(self, index: int) -> LogEntry:
        term = self._terms[index - self.first_index]
        command = self._newest.get(index)
        if command is None:
            return StoredEntry(index, term, self._command)
        return JournalEntry(command, index, term)

    # ------------------------------------------------------------ writing

    def add(self, command: bytes, index: int, term: int) -> None:
        self.journal.append(index, term, command)
        if not self._terms:
            self.first_index = index
        self.last_index = index
        self._terms.append(term)
        self._sizes.append(len(command))
        self._last = JournalEntry(command, index, term)
        self._newest.add(index, command, self.journal.written_index)
        self.payload_bytes += len(command)
        self.members.added(index, command)
        if self.sync_each:
            self._sync_now()

    def _sync_now(self) -> None:
        """Make the log durable, or raise SyncFailed. A single voter cannot wait for space, because
        it commits whatever is in its log."""
        journal = self.journal
        try:
            if journal.lacks_space:
                raise NoSpace  # A retry may be running on the sync thread.
            self._run_sync_job()
        except NoSpace as error:
            raise sync_failed(journal.directory, error) from error

    def remove_dropped_segment(self) -> None:
        """Remove one file of compacted entries, which an idle single voter would keep forever."""
        if self.sync_each and self.journal.has_dropped_segments and not self.journal.lacks_space:
            with suppress(NoSpace):  # The job is retried like any other on a full disk.
                self._run_sync_job()

    def _run_sync_job(self) -> None:
        job = self.journal.begin_sync()
        if job is not None:
            job.run()
            self.journal.finish_sync(job)

    def clear(self) -> None:
        """Discard the whole log, because a received snapshot replaces it."""
        self.journal.reset()
        self._terms, self._sizes = array("Q"), array("I")
        self.last_index = self.first_index - 1
        self._newest.cut_from(0)
        self._snapshot_commands.clear()
        self._last = None
        self.payload_bytes = 0
        self.members.cleared()

    def truncate_from(self, index: int) -> None:
        """Remove the entries from an index on, because they conflict with the leader's."""
        position = index - self.first_index
        assert index > self._commit_index, (
            f"cutting the log at index {index} would remove committed entries "
            f"(commit index {self._commit_index})"
        )
        self.journal.truncate_after(index - 1)
        self.payload_bytes -= sum(self._sizes[position:])
        del self._terms[position:]
        del self._sizes[position:]
        self.last_index = self.first_index + len(self._terms) - 1
        self._newest.cut_from(index)
        self._last = JournalEntry(self._command(index - 1), index - 1, self.last_term)
        self.members.cut_from(index)

    def compact_before(self, first_index: int) -> None:
        """Remove the entries before an index, because a durable snapshot covers them."""
        count = first_index - self.first_index
        self.payload_bytes -= sum(self._sizes[:count])
        del self._terms[:count]
        del self._sizes[:count]
        self.first_index = first_index
        self.last_index = first_index + len(self._terms) - 1
        self.journal.drop_through(self.first_index - 1)
        for index in [at for at in self._snapshot_commands if at < self.first_index]:
            del self._snapshot_commands[index]
        self._newest.drop_before(self.first_index)
        self.members.dropped_before(self.first_index)

    def _batch(self, start: int) -> list[LogEntry]:
        """Return about one message's worth of entries from an index on, and at least two.

        PySyncObj requests the whole tail each time it sends, and copying it for every message would
        make catching up quadratic. The minimum is two because a follower uses the same request to
        see whether anything follows an entry, and truncates only what it sees.
        """
        end = min(start + limits.ENTRIES_PER_MESSAGE_MAX, self.last_index + 1)
        total, stop = 0, start
        while stop < end and (total < limits.MESSAGE_BYTES_TARGET or stop < start + 2):
            total += self._sizes[stop - self.first_index]
            stop += 1
        return [
            JournalEntry(self._command(index), index, self.term_at(index))
            for index in range(start, stop)
        ]

    def __len__(self) -> int:
        return len(self._terms)

    def record_commit_index(self, commit_index: int) -> None:
        """Protect the entries up to an index from truncation. The index is not stored."""
        self._commit_index = max(self._commit_index, commit_index)

    def store_vote(self, term: int, voted_for: str | None) -> None:
        """Store the term and vote durably, before any peer can learn of them."""
        self._vote.store(term, voted_for)


def _check_first_index(journal: Journal) -> None:
    """Raise `CorruptRecord` if the log was compacted although there is no snapshot."""
    if journal.first_index != 1:
        raise missing(journal.directory.parent, "snapshots/current.snapshot")
