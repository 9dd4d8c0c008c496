"""The pages of schedules that the dashboard reads."""

import pytest
from msgspec import msgpack
from tests.support.fakes.fake_replica import FakeReplica

from raftq.protocol.auth.grants import Grant, Role
from raftq.protocol.commands import SetSchedule
from raftq.protocol.options import Schedule, TaskOptions
from raftq.protocol.wire.encoded import PREFIX, SERIALIZER
from raftq.protocol.wire.envelope import call_payload
from raftq.server.dashboard.schedule_pages import ScheduleSearch, schedule_page

ENCRYPTED = msgpack.encode([1, "send", [PREFIX + b"es3cret"], {}, {"serializer": SERIALIZER}])
VIEWER = Grant("", "", (Role.VIEW,))


def read(payloads, options=None, **wanted):
    replica = FakeReplica()
    for name, payload in payloads.items():
        schedule = Schedule("q", payload, every_ms=1_000, options=options)
        replica.apply([SetSchedule(name, schedule, 0)])
    return schedule_page(replica.machine, VIEWER, ScheduleSearch(**wanted))


@pytest.mark.parametrize(
    ("payload", "options", "call"),
    [
        (call_payload("send", [1], {"pin": "s3cret"}, ["pin"]), None, "send(1, pin=***)"),
        (ENCRYPTED, None, "send(<encrypted>)"),
        (b"s3cret", None, "<6 bytes>"),
        (b"s3cret", TaskOptions(name="export"), "export <6 bytes>"),
    ],
)
def test_row_has_the_call_of_a_task_list_and_no_payload(payload, options, call):
    (row,) = read({"a": payload}, options).schedules
    assert row.call == call and "s3cret" not in repr(row)


def test_page_beyond_the_end_is_the_last_one():
    page = read({f"s{n:03}": b"" for n in range(101)}, page=7)
    assert (page.page, page.matches, [row.name for row in page.schedules]) == (1, 101, ["s100"])


def test_name_selects_exactly_one_schedule():
    assert [row.name for row in read({"a": b"", "ab": b""}, name="a").schedules] == ["a"]
