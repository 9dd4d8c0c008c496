"""A keyless schedule of an older cluster or client is bound only by a limit that is new."""

import pytest
from msgspec import structs
from tests.support.state_machine.machines import task_id, use_entry_version
from tests.unit.core.test_task_limits import ONE, Calls, ReloadedCalls

from raftq.protocol.commands import DeleteSchedule, FireSchedule, SetLimit, SetSchedule
from raftq.protocol.fields import Overlap
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.protocol.task_limits import NO_LIMIT, SetOverride
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.protocol.wire.envelope import call_payload

OTHER_CALL = call_payload("export", ["other"], {})
KEYLESS = Schedule("q", call_payload("export", [], {}), every_ms=1_000, overlap=Overlap.ALLOW)


@pytest.fixture(params=[Calls, ReloadedCalls], ids=["running", "reloaded"])
def upgraded(request, monkeypatch):
    def upgrade(limited_key="export", schedule=KEYLESS):
        use_entry_version(monkeypatch, Since.TENANT_LIMITS - 1)
        calls = request.param()
        calls.one(SetLimit(limited_key, ONE))
        save(calls, schedule)
        use_entry_version(monkeypatch, ENTRY_VERSION)
        return calls

    return upgrade


def save(calls, schedule):
    calls.one(SetSchedule("often", schedule, 1_000))


def started_of_three_ticks(calls):
    for _ in range(3):
        entry, calls.last = calls.machine.schedules.get("often"), calls.last + 1
        task = NewTask(task_id(calls.last), entry.schedule.payload, options=entry.schedule.options)
        calls.one(
            FireSchedule("often", entry.revision, entry.next_at_ms, entry.next_at_ms + 1, task)
        )
    return len(calls.start())


@pytest.mark.parametrize("key", ["export", "shared"])
def test_declaring_an_existing_limit_does_not_bind_the_schedule(upgraded, key):
    calls = upgraded(key)
    calls.declare(ONE, key=key)
    assert started_of_three_ticks(calls) == 3
    assert calls.machine.schedules.get("often").schedule == KEYLESS


def test_a_new_limit_binds_only_the_schedules_of_its_tasks(upgraded):
    calls = upgraded()
    calls.declare(ONE)
    calls.declare(ONE, key="mail", names=["mail"])
    assert started_of_three_ticks(calls) == 3
    calls.one(SetLimit("export", NO_LIMIT))
    calls.declare(ONE)
    assert started_of_three_ticks(calls) == 1


def test_a_first_limit_counts_the_ticks_that_already_run(upgraded):
    calls = upgraded("other")
    assert started_of_three_ticks(calls) == 3
    calls.declare(ONE)
    assert started_of_three_ticks(calls) == 0


def test_a_schedule_with_a_key_stays_limited(upgraded):
    calls = upgraded(schedule=structs.replace(KEYLESS, options=TaskOptions(limit_key="export")))
    calls.declare(ONE)
    assert started_of_three_ticks(calls) == 1


def test_an_override_binds_an_exempt_schedule(upgraded):
    calls = upgraded()
    calls.declare(ONE)
    calls.one(SetOverride("q", "export", ONE))
    assert started_of_three_ticks(calls) == 1


@pytest.mark.parametrize(
    ("changes", "started"),
    [
        pytest.param([KEYLESS], 3, id="repeated"),
        pytest.param([structs.replace(KEYLESS, paused=True), KEYLESS], 3, id="paused"),
        pytest.param([structs.replace(KEYLESS, every_ms=2_000)], 3, id="other timing"),
        pytest.param([structs.replace(KEYLESS, payload=OTHER_CALL)], 1, id="other call"),
        pytest.param([None, KEYLESS], 1, id="deleted"),
    ],
)
def test_only_another_call_ends_the_exemption(upgraded, changes, started):
    calls = upgraded()
    calls.declare(ONE)
    for schedule in changes:
        if schedule is None:
            calls.one(DeleteSchedule("often"))
        else:
            save(calls, schedule)
    assert started_of_three_ticks(calls) == started


@pytest.mark.parametrize(
    ("stored", "saved", "started"),
    [
        pytest.param(None, KEYLESS, 3, id="new"),
        pytest.param(KEYLESS, structs.replace(KEYLESS, every_ms=2_000), 3, id="other timing"),
        pytest.param(KEYLESS, KEYLESS, 1, id="repeated"),
        pytest.param(structs.replace(KEYLESS, paused=True), KEYLESS, 1, id="resumed"),
        pytest.param(
            None, structs.replace(KEYLESS, options=TaskOptions(limit_key="api")), 1, id="key"
        ),
    ],
)
@pytest.mark.parametrize("is_declared_first", [False, True])
def test_a_released_client_exempts_what_it_creates_or_changes(
    stored, saved, started, is_declared_first
):
    calls = Calls()
    calls.one(SetLimit("api", ONE))
    if is_declared_first:
        calls.declare(ONE, key="api")
    if stored:
        save(calls, stored)
    calls.apply(SetSchedule("often", saved, 1_000), released=[0])
    calls.declare(ONE, key="api")
    (status,) = calls.machine.schedules.statuses("often")
    assert calls.machine.is_unlimited(status) == (started == 3)
    assert started_of_three_ticks(calls) == started


@pytest.mark.parametrize("has_other_limit", [False, True])
@pytest.mark.parametrize(("is_new", "started"), [(True, 1), (False, 3)])
def test_only_a_new_limit_binds_the_schedule_of_a_released_client(has_other_limit, is_new, started):
    calls = Calls()
    if has_other_limit:
        calls.one(SetLimit("other", ONE))
    calls.apply(SetSchedule("often", KEYLESS, 1_000), released=[0])
    if not is_new:
        calls.one(SetLimit("export", ONE))
    calls.declare(ONE)
    assert started_of_three_ticks(calls) == started
