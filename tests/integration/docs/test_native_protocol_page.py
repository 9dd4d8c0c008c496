"""docs/development/native-protocol.md: its examples, methods, fields and limits match the code."""

import re
from pathlib import Path
from typing import get_args

import msgpack
import msgspec
from tests.support.asyncs import asynchronous, within
from tests.support.fakes.server_bench import serving

from raftq.protocol import groups, history, limits
from raftq.protocol.added_fields import ADDED_FIELDS
from raftq.protocol.commands import (
    AckItem,
    EnqueuePart,
    ExtendItem,
    FailItem,
    RequeueItem,
    SuspendItem,
    WaitItem,
)
from raftq.protocol.errors import ERRORS_BY_CODE, StorageError
from raftq.protocol.feeds import FeedBatch
from raftq.protocol.operations import METHODS
from raftq.protocol.options import (
    Backoff,
    KeyLimit,
    NewTask,
    QueueChanges,
    QueueSettings,
    Quota,
    Rate,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.replies import (
    Attempt,
    ClusterStatus,
    HelloReply,
    LeasedTask,
    LimitStatus,
    NodeStatus,
    QueueList,
    QueueStatus,
    Reason,
    ScheduleList,
    ScheduleStatus,
    Settings,
    Swept,
    TaskPage,
    TaskStatus,
    Why,
)
from raftq.protocol.steps import FailedStep

PAGE = Path(__file__).parents[3] / "docs" / "development" / "native-protocol.md"
ITEMS: dict[str, type[msgspec.Struct]] = {
    "enqueue": NewTask,
    "enqueue_parts": EnqueuePart,
    "ack": AckItem,
    "fail": FailItem,
    "requeue": RequeueItem,
    "extend": ExtendItem,
    "suspend": SuspendItem,
    "start_waits": WaitItem,
    "record_failures": FailedStep,
    "emit": FeedBatch,
    "report_attempts": history.AttemptReport,
}
FIELDS = r"^\| `(\w+)` \|"


def hex_blocks() -> list[bytes]:
    """Return the bytes of each block, without the comments."""
    blocks = re.findall(r"^```hex\n(.*?)^```$", PAGE.read_text(), re.M | re.S)
    return [bytes.fromhex(re.sub(r"#.*", "", block).replace("\n", " ")) for block in blocks]


def section(method: str) -> str:
    return (
        PAGE.read_text()
        .partition(f"### {method}\n")[2]
        .partition("\n### ")[0]
        .partition("\n## ")[0]
    )


@asynchronous
async def test_the_worked_example_is_what_goes_over_the_wire() -> None:
    hello, enqueue, answer = hex_blocks()
    assert msgpack.unpackb(hello) == [0, 1, "hello", [1, "doc"]]
    async with serving() as bench:
        client = await bench.native(hello=False)
        client.writer.write(hello)
        assert (await client.receive())[:3] == [1, 1, None]
        client.writer.write(enqueue)
        assert await within(60.0, client.reader.readexactly(len(answer))) == answer


def test_every_method_has_its_params_in_order() -> None:
    for method, call in METHODS.items():
        expected = list(call.__struct_fields__)
        if method in ITEMS:
            expected += ITEMS[method].__struct_fields__
        assert re.findall(FIELDS, section(method), re.M) == expected, method
    assert len(re.findall(r"^### ", PAGE.read_text(), re.M)) == len(METHODS)


def test_every_result_has_its_fields_in_order() -> None:
    text = re.sub(r"\s+", " ", PAGE.read_text())
    for kind in (
        LeasedTask,
        TaskStatus,
        Attempt,
        TaskPage,
        Why,
        Reason,
        Swept,
        QueueStatus,
        QueueList,
        Settings,
        LimitStatus,
        ScheduleList,
        ScheduleStatus,
        ClusterStatus,
        NodeStatus,
        HelloReply,
        groups.GroupTable,
        groups.GroupEntry,
        groups.SpreadSettings,
        *get_args(history.HistoryReply),
        history.Coverage,
        history.TaskSummary,
        history.AttemptRecord,
    ):
        assert ", ".join(kind.__struct_fields__) + "]" in text, kind


def test_every_map_has_its_fields() -> None:
    maps = PAGE.read_text().partition("\n## Maps\n")[2].partition("\n## ")[0]
    tables = re.findall(r"(?:^\|.*\n)+", maps, re.M)
    options, settings = (re.findall(FIELDS, table, re.M) for table in tables)
    assert options == list(TaskOptions.__struct_fields__)
    assert settings == list(QueueSettings.__struct_fields__)
    for kind in (Backoff, Rate, KeyLimit, Quota, QueueChanges, TaskFilter, Schedule):
        for field in kind.__struct_fields__:
            assert f"`{field}`" in maps, (kind, field)


def test_every_added_key_has_its_number() -> None:
    section = PAGE.read_text().partition("\n## Added keys\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (\d+) \|.*`(\w+)`", section, re.M)
    assert rows == [(str(number), field.name) for number, field in enumerate(ADDED_FIELDS, 1)]


def test_every_error_that_a_client_can_meet_is_explained() -> None:
    table = PAGE.read_text().partition("## Errors")[2].partition("## Retry")[0]
    documented = set(re.findall(r"`(\w+)`", table))
    for code, kind in ERRORS_BY_CODE.items():
        if not issubclass(kind, StorageError):
            assert code in documented, code


def test_every_limit_is_the_real_one() -> None:
    text = " ".join(PAGE.read_text().split())
    for number in (
        limits.REQUEST_BYTES_MAX,
        limits.REPLY_BYTES_MAX,
        limits.PAYLOAD_BYTES_MAX,
        limits.RESULT_BYTES_MAX,
        limits.ERROR_TEXT_CHARACTERS_MAX,
        limits.NATIVE_CALLS_IN_FLIGHT_MAX,
        limits.CONNECTIONS_PER_ADDRESS_MAX,
        limits.DELAY_MS_MAX,
        limits.LEASE_MS_MAX,
        limits.WAIT_MS_MAX,
        limits.TIMEOUT_MS_MAX,
        limits.QUEUES_PER_LEASE_MAX,
        limits.LEASES_PER_CALL_MAX,
        limits.ATTEMPTS_MAX_LIMIT,
        limits.PROGRESS_BYTES_MAX,
        limits.TASKS_LOOKED_AT_MAX,
        limits.TASKS_PER_SWEEP_MAX,
        limits.RESULT_TTL_MS_MAX,
        limits.CONFIRM_MS_MAX,
        limits.RATE_MAX,
        limits.AGEING_MS_DEFAULT,
        limits.SCHEDULE_PAYLOAD_BYTES_MAX,
        limits.STEP_NOTE_BYTES_MAX,
        limits.STEP_NOTES_BYTES_MAX,
    ):
        assert re.search(rf"\b{number}\b", text), number
    assert f" {limits.NATIVE_IDLE_TIMEOUT_MS // limits.MINUTE_MS} minutes" in text
    hello = text.partition("## Hello")[2].partition("## ")[0]
    assert f" {limits.HELLO_TIMEOUT_MS // limits.SECOND_MS} seconds" in hello
