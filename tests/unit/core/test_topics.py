"""The cases of topics and values that the comparison with the model does not reach."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machine.machines import START_AT_MS, Driver, task_id
from tests.support.state_machine.model.topics import fits

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Cancel, DeleteQueue, SetQueue, SetTimeBack, Sweep
from raftq.protocol.errors import NotReady
from raftq.protocol.options import NewTask, QueueChanges, TaskFilter, TaskOptions
from raftq.protocol.topics import Bind, Publish, Unbind, matches
from raftq.protocol.values import AddToValue, DeleteValues, SetValue
from raftq.protocol.wire.entries import encode_entry
from raftq.server.admission.checks import admit


@given(st.text("ab*#", min_size=1, max_size=6), st.text("ab", min_size=1, max_size=6))
def test_pattern_matching_agrees_with_exhaustive_search(pattern, topic):
    assert matches(".".join(pattern), ".".join(topic)) == fits(list(pattern), list(topic))


def test_no_pattern_takes_long():
    assert not matches("#.a." * 60 + "b", "a." * 120 + "a")


def test_a_snapshot_has_a_published_payload_once_also_when_the_first_copy_is_gone():
    driver, payload = Driver(), b"p" * 200_000
    driver.apply(*(Bind(f"q{number}", "t") for number in range(20)))
    first, *others = driver.one(Publish("t", NewTask(task_id(1), payload))).tasks
    driver.one(Cancel([first.id]))
    chunks = list(driver.machine.dump())
    assert sum(map(len, chunks)) < 1.1 * len(payload)
    loaded = Machine.load(chunks)
    assert [loaded.payload(each.id).payload for each in others] == [payload] * 19


def test_the_longest_key_is_one_for_each_listener_and_survives_a_snapshot():
    driver, options = Driver(), TaskOptions(unique_key="k" * limits.KEY_CHARACTERS_MAX)
    driver.apply(Bind("a", "t"), Bind("b", "t"))
    assert len(driver.one(Publish("t", NewTask(task_id(1), b"", options=options))).tasks) == 2
    again = Driver(Machine.load(driver.machine.dump()))
    assert again.one(Publish("t", NewTask(task_id(2), b"", options=options))).code == "key_taken"


def test_publish_that_would_stall_the_nodes_is_rejected(monkeypatch):
    monkeypatch.setattr(limits, "PUBLISHED_BYTES_MAX", 3)
    monkeypatch.setattr(limits, "PARENTS_PER_CALL_MAX", 1)
    driver, child = Driver(), TaskOptions(depends_on=[task_id(1)])
    driver.enqueue(1)
    driver.apply(Bind("a", "t"), Bind("b", "t"))
    assert driver.one(Publish("t", NewTask(task_id(2), b"12"))).code == "payload_too_large"
    assert "parents" in driver.one(Publish("t", NewTask(task_id(2), b"", options=child))).message


def test_queues_that_come_and_go_never_use_up_the_numbers(monkeypatch):
    monkeypatch.setattr(limits, "QUEUES_MAX", 12)
    monkeypatch.setattr(limits, "DELETIONS_PER_FORGETTING", 2)
    running, restarted = Driver(), Driver()
    for driver in (running, restarted):
        driver.enqueue(1_000, queue="first")
        driver.apply(Sweep("move", TaskFilter(), to_queue="second"), DeleteQueue("first"))
    for number in range(1, 41):
        for driver in (running, restarted):
            driver.enqueue(number, queue=f"q{number}")
        restarted.machine = Machine.load(restarted.machine.dump())
        for driver in (running, restarted):
            driver.apply(Cancel([task_id(number)]), DeleteQueue(f"q{number}"))
            driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
            driver.pass_lease_ms(limits.TOMBSTONE_MS // 4)
            for earlier in range(max(number - 2, 1), number + 1):  # Their tombstones refer to them.
                assert driver.machine.queue_of_task(task_id(earlier)) == f"q{earlier}"
        assert running.hashes() == restarted.hashes()
    running.one(Cancel([task_id(1_000)]))
    running.pass_wall_ms(limits.RESULT_RETENTION_MS)
    assert not running.enqueue(1_000, queue="first").tasks[0].created


def test_entries_of_version_5_also_reuse_the_numbers_of_deleted_queues(monkeypatch):
    monkeypatch.setattr("tests.support.state_machine.machines.ENTRY_VERSION", 5)
    monkeypatch.setattr(limits, "QUEUES_MAX", 4)
    monkeypatch.setattr(limits, "DELETIONS_PER_FORGETTING", 2)
    driver = Driver()
    for number in range(1, 10):
        assert driver.enqueue(number, queue=f"q{number}").tasks[0].created
        driver.apply(Cancel([task_id(number)]), DeleteQueue(f"q{number}"))
        driver.forget()


def test_a_value_keeps_its_time_when_the_clock_is_set_back():
    driver = Driver()
    driver.one(SetValue("before", 2 * limits.DAY_MS, b""))
    driver.pass_wall_ms(limits.DAY_MS)
    driver.one(SetValue("during", 5_000, b""))
    driver.one(SetTimeBack(START_AT_MS))
    ends = {each.key: each.ends_at_ms - START_AT_MS for each in driver.machine.values.rows()}
    assert ends == {"before": 2 * limits.DAY_MS, "during": 5_000}


def test_a_restored_value_keeps_its_index_for_clients_that_still_wait_for_it():
    driver = Driver()
    driver.index = 900
    driver.one(SetValue("k", 0, b""))
    driver.machine.begin_new_cluster("a" * 32)
    assert driver.machine.values.by_key["k"].index == 900


@pytest.mark.parametrize("version", [2, 3, 4])
def test_new_commands_are_not_proposed_until_every_node_supports_them(version):
    machine = Machine()
    machine.apply(encode_entry(version, 0, 0, []), 1)
    for command in (
        Bind("q", "t"),
        Unbind("q", "t"),
        Publish("t", NewTask(task_id(1), b"")),
        SetValue("k", 0, b""),
        AddToValue("k", 1, 0),
        DeleteValues(["k"]),
        SetQueue("q", QueueChanges(expires_unused_ms=None)),
    ):
        with pytest.raises(NotReady, match="finish the upgrade"):
            admit(command, machine, int)
