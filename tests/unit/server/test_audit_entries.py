"""Which entries a full audit log keeps."""

from itertools import count

import msgspec

from raftq.protocol.replies import Change
from raftq.server.access.audit_entries import AuditEntries, AuditEntry

NUMBERS = count(1)


def add(entries, who, operation, *whats):
    for what in whats:
        entries.add(Change(next(NUMBERS), 0, who, "host", operation, what, "ok"))


def listed(entries):
    return [change.what for change in sorted(entries.changes(), key=lambda x: x.number)]


def test_log_with_free_space_lists_every_change_as_it_was():
    entries = AuditEntries(3)
    add(entries, "app", "set_schedule", "a", "b", "c")
    assert listed(entries) == ["a", "b", "c"]


def test_program_does_not_displace_the_same_operation_of_another_token():
    entries = AuditEntries(3)
    add(entries, "ada", "set_schedule", "paused")
    add(entries, "app", "set_schedule", *"abcde")
    assert listed(entries) == ["paused", "d earlier_omitted=3", "e"]


def test_new_change_is_listed_even_if_all_entries_differ():
    entries = AuditEntries(2)
    for who in "abc":
        add(entries, who, "sweep", who)
    assert listed(entries) == ["b", "c"]


def test_stored_entries_precede_those_that_were_added_before_they_were_read():
    stored = [AuditEntry(n - 9, 0, "app", "host", "bind", f"old{n}", "ok", n) for n in (5, 6)]
    entries = AuditEntries(3)
    add(entries, "app", "bind", "a", "b")
    entries.restore(stored)
    assert entries.take_evicted() == stored[:1]
    assert listed(entries) == ["old6 earlier_omitted=6", "a", "b"]


def test_entries_that_were_evicted_while_the_stored_ones_were_read_count_once():
    entries = AuditEntries(2)
    old = AuditEntry(-1, 0, "app", "host", "bind", "old", "ok", 10)
    own = entries.add(Change(next(NUMBERS), 0, "app", "host", "bind", "a", "ok"))
    add(entries, "app", "bind", *"bcde")
    entries.restore([old, own])
    assert listed(entries) == ["d earlier_omitted=14", "e"]


def test_stored_entries_are_compatible_with_those_of_released_versions():
    change = Change(1, 0, "app", "host", "bind", "a", "ok")
    entry = msgspec.msgpack.decode(msgspec.msgpack.encode(change), type=AuditEntry)
    assert msgspec.msgpack.encode(entry.stored_form()) == msgspec.msgpack.encode(change)
    later = msgspec.structs.replace(entry, earlier=7)
    assert (
        msgspec.msgpack.decode(msgspec.msgpack.encode(later.stored_form()), type=Change) == change
    )
