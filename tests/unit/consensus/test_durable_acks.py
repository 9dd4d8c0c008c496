"""No ack is sent or counted before its entries are durable."""

from pathlib import Path

import pytest

from raftq.consensus.peers.messages import AppendEntriesResponse
from raftq.consensus.raft.durable_acks import DurableAcks
from raftq.storage.files import RealFiles
from raftq.storage.journal import Journal


class Bench:
    """`DurableAcks` on a real journal, with the acks that it released."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.journal = Journal.open(RealFiles(), directory)
        self.sent: list[AppendEntriesResponse] = []
        self.counted: list[AppendEntriesResponse] = []
        self.gate = DurableAcks(
            self.journal,
            send=lambda _peer, ack: self.sent.append(ack),
            count=lambda _peer, ack: self.counted.append(ack),
        )

    def append(self, index: int) -> None:
        self.journal.append(index, 1, b"x")

    def sync(self, term: int = 1) -> None:
        job = self.journal.begin_sync()
        assert job is not None
        job.run()
        self.journal.finish_sync(job)
        self.gate.on_durable(term)


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path / "journal")


def ack(next_index: int, term: int = 1) -> AppendEntriesResponse:
    return AppendEntriesResponse(term, next_index, success=True, reset=False)


def test_success_is_sent_after_its_entries_are_durable(bench: Bench) -> None:
    bench.append(1)
    bench.gate.outgoing("n1", ack(2))
    assert bench.sent == []
    bench.sync()
    assert bench.sent == [ack(2)]


def test_rejection_is_sent_immediately(bench: Bench) -> None:
    bench.append(1)
    rejection = AppendEntriesResponse(1, 1, success=False, reset=True)
    bench.gate.outgoing("n1", rejection)
    assert bench.sent == [rejection]


def test_an_ack_waits_for_everything_written_before_it(bench: Bench) -> None:
    bench.append(1)
    job = bench.journal.begin_sync()
    assert job is not None
    bench.append(2)
    bench.gate.outgoing("n1", ack(3))
    job.run()
    bench.journal.finish_sync(job)
    bench.gate.on_durable(1)
    assert bench.sent == []
    bench.sync()
    assert bench.sent == [ack(3)]


def test_a_held_ack_of_an_older_term_is_never_sent(bench: Bench) -> None:
    bench.append(1)
    bench.gate.outgoing("n1", ack(2))
    bench.sync(term=2)
    assert bench.sent == []


def test_follower_is_not_counted_beyond_the_durable_index_of_the_leader(bench: Bench) -> None:
    bench.append(1)
    assert not bench.gate.incoming("n2", ack(2))
    assert bench.counted == []
    bench.sync()
    assert bench.counted == [ack(2)]


def test_a_parked_ack_of_an_older_term_is_not_counted(bench: Bench) -> None:
    bench.append(1)
    bench.gate.incoming("n2", ack(2))
    bench.sync(term=2)
    assert bench.counted == []


def test_acks_of_a_broken_connection_are_dropped(bench: Bench) -> None:
    bench.append(1)
    bench.gate.incoming("n2", ack(2))
    bench.gate.outgoing("n2", ack(2))
    bench.gate.discard("n2")
    bench.sync()
    assert bench.counted == [] and bench.sent == []


def test_a_truncated_and_rewritten_index_is_not_durable_by_its_number(bench: Bench) -> None:
    bench.append(1)
    bench.append(2)
    bench.sync()
    bench.journal.truncate_after(1)
    bench.append(2)
    assert not bench.gate.incoming("n2", ack(3))
    bench.sync()
    assert bench.counted == [ack(3)]


def test_the_acks_of_heartbeats_do_not_pile_up_while_the_disk_is_full(bench: Bench) -> None:
    bench.append(1)
    for _ in range(3):
        bench.gate.outgoing("n2", ack(2))
    bench.sync()
    assert bench.sent == [ack(2)]
