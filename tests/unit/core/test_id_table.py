"""The id table: what it finds, how it grows and shrinks, and what it costs."""

from random import Random

import pytest

from raftq.core.tasks.id_table import SEQUENCE_MAX, IdTable, StagedIds

RECORDS_PER_BUCKET = 4


class Ids:
    """An id table together with a reference dict."""

    def __init__(self) -> None:
        self.known: dict[bytes, int] = {}
        self._ids: dict[int, bytes] = {}
        self._next = 1
        self.table = IdTable(self._is_id_of, RECORDS_PER_BUCKET)

    def _is_id_of(self, sequence: int, task_id: bytes) -> bool:
        return self._ids.get(sequence) == task_id

    def add(self, *task_ids: bytes) -> bool:
        first = self._next
        if not self.table.add(first, task_ids):
            return False
        for sequence, task_id in enumerate(task_ids, first):
            self.known[task_id] = sequence
            self._ids[sequence] = task_id
        self._next += len(task_ids)
        return True

    def remove(self, *task_ids: bytes) -> None:
        sequences = [self.known.pop(task_id) for task_id in task_ids]
        self.table.remove(list(zip(task_ids, sequences, strict=True)))
        for sequence in sequences:
            del self._ids[sequence]

    def renumber(self, task_ids: list[bytes], first: int) -> None:
        """Give tasks numbers above all sequences."""
        self.table.renumber([(each, self.known[each]) for each in task_ids], first)
        for number, task_id in enumerate(task_ids, first):
            del self._ids[self.known[task_id]]
            self.known[task_id], self._ids[number] = number, task_id

    def expire(self, task_ids: list[bytes], first_kept: int) -> None:
        """Remove the ones that were renumbered first."""
        for task_id in task_ids:
            del self._ids[self.known.pop(task_id)]
        self.table.expire(first_kept, len(task_ids))

    def check(self, expired_max: int = 0) -> None:
        assert len(self.table) == len(self.known)
        records = self.table._records  # pyright: ignore[reportPrivateUsage]
        left = sum(map(len, records)) - len(self.known)
        assert 0 <= left <= expired_max, "records are left behind"
        for task_id, sequence in self.known.items():
            assert self.table.find(task_id) == sequence


def new_ids(random: Random, count: int) -> list[bytes]:
    return [random.randbytes(16) for _ in range(count)]


@pytest.mark.parametrize("seed", range(20))
def test_it_finds_what_a_dict_finds_while_it_grows_and_shrinks(seed: int) -> None:
    random, ids = Random(seed), Ids()
    sizes: set[int] = set()
    for _ in range(3):
        for _ in range(60):
            ids.add(*new_ids(random, random.randint(1, 9)))
            ids.remove(*random.sample(list(ids.known), min(2, len(ids.known))))
            sizes.add(ids.table.buckets)
        ids.check()
        for task_id in random.sample(list(ids.known), len(ids.known) - 3):
            ids.remove(task_id)
            sizes.add(ids.table.buckets)
        ids.check()
        assert ids.table.buckets <= 4
    assert sizes >= set(range(4, 40)), "it grows and shrinks by one bucket at a time"


def test_tombstone_numbers_expire_in_order_without_leaking() -> None:
    ids, random, first = Ids(), Random(5), SEQUENCE_MAX + 1
    renumbered: list[bytes] = []
    for round_number in range(300):
        new = new_ids(random, 20)
        assert ids.add(*new)
        ids.renumber(new[:15], first + len(renumbered))
        renumbered += new[:15]
        ids.remove(*new[15:])
        if round_number >= 10:  # As many expire as are added, so 150 stay.
            begin = 15 * (round_number - 10)
            ids.expire(renumbered[begin : begin + 15], first + begin + 15)
            assert ids.add(renumbered[begin]), "its id is free at once"
            ids.remove(renumbered[begin])
        ids.check(expired_max=150)
    assert len(ids.table) == 150 and ids.table.buckets <= 8 * 150 // RECORDS_PER_BUCKET


def test_unknown_ids_are_not_found() -> None:
    random, ids = Random(1), Ids()
    ids.add(*new_ids(random, 1_000))
    assert {ids.table.find(task_id) for task_id in new_ids(random, 5_000)} == {0}


def test_a_batch_with_a_known_id_changes_nothing() -> None:
    random, ids = Random(2), Ids()
    old, new = new_ids(random, 50), new_ids(random, 50)
    ids.add(*old)
    buckets = ids.table.buckets
    for position in (0, 25, 49):
        assert not ids.add(*new[:position], old[7], *new[position:])
        ids.check()
        assert {ids.table.find(task_id) for task_id in new} == {0}
    assert ids.table.buckets == buckets
    assert ids.add(*new)
    ids.check()


def test_ids_with_the_same_hash_are_distinguished(monkeypatch: pytest.MonkeyPatch) -> None:
    def same(_: bytes) -> int:
        return 0xABCDEF

    monkeypatch.setattr("raftq.core.tasks.id_table.hash", same, raising=False)
    random, ids = Random(3), Ids()
    task_ids = new_ids(random, 30)
    for task_id in task_ids:
        ids.add(task_id)
    ids.check()
    assert not ids.add(task_ids[17])
    for task_id in task_ids[::2]:
        ids.remove(task_id)
    ids.check()
    assert ids.table.find(task_ids[0]) == 0


def test_removing_an_unknown_id_fails_an_assertion() -> None:
    ids = Ids()
    ids.add(bytes(16))
    for task_id, sequence in ((bytes(16), 2), (bytes([1]) * 16, 1)):
        with pytest.raises(AssertionError, match="is not in the id table"):
            ids.table.remove([(task_id, sequence)])
    ids.check()


def test_tag_bits_select_the_bucket_when_the_record_bits_are_not_enough(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With 16 bits this starts at 65,536 buckets; in this test it starts at 8."""
    for name, value in (("_REST_BITS", 8), ("_REST_MASK", 2**8 - 1), ("_HASH_MASK", 2**16 - 1)):
        monkeypatch.setattr(f"raftq.core.tasks.id_table.{name}", value)
    random = Random(4)
    task_ids = new_ids(random, 1_000)
    table = IdTable(lambda sequence, task_id: task_ids[sequence - 1] == task_id, 1)
    assert table.add(1, task_ids)
    assert table.buckets == 1_000
    assert all(table.find(task_id) == sequence for sequence, task_id in enumerate(task_ids, 1))
    table.remove(list(zip(task_ids[:990], range(1, 991), strict=True)))
    assert table.buckets <= 761, "one bucket goes for each task that leaves"
    assert [table.find(task_id) for task_id in task_ids[990:]] == list(range(991, 1_001))


class CollidingId(bytes):
    def __hash__(self) -> int:
        return 7


def filled_with(task_ids: list[bytes]) -> IdTable:
    table = IdTable(lambda sequence, each: task_ids[sequence - 1] == each, RECORDS_PER_BUCKET)
    staged = StagedIds()
    staged.add(range(1, len(task_ids) + 1), task_ids)
    assert sum(table.fill(staged, lambda sequence: task_ids[sequence - 1])) == len(table)
    return table


def test_the_steps_of_a_fill_do_not_depend_on_the_hashes():
    def steps(prefix):
        task_ids = [prefix + number.to_bytes(15) for number in range(1_000)]
        staged = StagedIds()
        staged.add(range(1, 1_001), task_ids)
        table = IdTable(lambda _sequence, _id: False, RECORDS_PER_BUCKET)
        return list(table.fill(staged, lambda sequence: task_ids[sequence - 1]))

    assert steps(b"a") == steps(b"b")


@pytest.mark.parametrize("count", [0, 5, 3_000])
def test_filled_table_finds_every_id_and_keeps_growing(count: int) -> None:
    task_ids = [CollidingId(b"a"), CollidingId(b"b"), *(b"%d" % each for each in range(count))]
    table = filled_with(task_ids)
    later = [b"later %d" % each for each in range(100)]
    task_ids += later
    assert table.add(len(table) + 1, later)
    assert list(map(table.find, task_ids)) == list(range(1, len(task_ids) + 1))


def test_filling_a_table_with_one_id_twice_is_rejected() -> None:
    with pytest.raises(ValueError, match="twice"):
        filled_with([b"a", b"b", b"a"])
