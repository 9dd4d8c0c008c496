"""A worker that only speaks JSON runs the calls of an App, which reads its results."""

import base64
import math
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from msgspec import Raw, msgpack
from tests.support.real_nodes.http_api import Api

from raftq import App
from raftq.app.errors import UnreadableResult
from raftq.client.consuming.foreign import wrap
from raftq.protocol import limits
from raftq.protocol.wire.envelope import Envelope, Extras, packed
from raftq.protocol.wire.value_count import has_more_values

ACK, EXTEND = "/v1/leases/{token}/ack", "/v1/leases/{token}/extend"
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)


@dataclass
class Point:
    x: float
    data: bytes


@pytest.fixture
def api(cluster):
    return Api(cluster.nodes[1])


@pytest.fixture
def app(cluster):
    app = App(cluster.addresses)
    yield app
    app.close()


def task_returning(app, api, annotation=Any):
    def work(*args, **kwargs): ...

    work.__annotations__["return"] = annotation
    return app.task(queue=api.queue, name="work")(work)


def leases_of(api, *payloads):
    api.enqueue(*({"payload_base64": base64.b64encode(each).decode()} for each in payloads))
    leases = api.lease(count=len(payloads))
    assert [base64.b64decode(each["payload_base64"]) for each in leases] == list(payloads)
    return leases


def call_with(argument):
    return packed(Envelope(1, "work", [Raw(argument)], {}))


def test_a_lease_offers_the_call_with_the_values_that_json_lacks(app, api):
    @app.task(queue=api.queue)
    def work(
        data: bytes,
        at: datetime,
        numbers: list[float],
        big: int,
        keys: dict[int, None],
        amount: Decimal,
        id: UUID,
        some: set[int],
    ): ...

    more = {"keys": {1: None}, "amount": Decimal("1.10"), "id": UUID(int=1), "some": {7}}
    work.enqueue(b"\x00\xff", NOON, [math.nan, -math.inf], 2**64 - 1, **more)
    (lease,) = api.lease()
    assert lease["call"] == {
        "name": "work",
        "args": ["AP8=", "2026-01-02T12:00:00Z", ["nan", "-inf"], 2**64 - 1],
        "kwargs": {"keys": {"1": None}, "amount": "1.10", "id": str(UUID(int=1)), "some": [7]},
        "headers": {},
    }


def test_a_call_and_its_result_pass_between_two_http_programs(api):
    call = {
        "name": "f",
        "args": [1.5],
        "kwargs": {"k": "s"},
        "headers": {"a": "b"},
        "secret": ["k"],
    }
    (task_id,) = api.enqueue({"call": call})
    (lease,) = api.lease()
    assert lease["call"] == call
    for _ in range(2):
        api("POST", ACK, {"result_value": {"sum": [1, None]}}, token=lease["token"])
    assert api.task(task_id)["result_value"] == {"sum": [1, None]}


def test_a_lease_reports_the_time_limit_and_a_missing_parent_result(api):
    (lease,) = leases_of(api, packed(Envelope(1, "f", [], {}, Extras(timeout_ms=0, takes=0))))
    assert (lease["call"]["timeout_ms"], lease["call"]["takes"]) == (0, 0)


def test_other_payloads_are_leased_without_a_call(api):
    newer = msgpack.encode([2, "f", [], {}, {}])
    for lease in leases_of(api, b"", b"2+3", b"\x95\x01", call_with(b"\x01")[:-1], newer):
        assert not lease.keys() & {"call", "call_error"}


def test_a_call_that_cannot_be_converted_does_not_affect_the_other_leases(api):
    *bad, good = leases_of(
        api,
        wrap("kombu", "f", b"message"),
        call_with(b"\xa1\xff"),  # Invalid UTF-8.
        call_with(b"\x81\x80\x01"),  # A map as a key.
        call_with(b"\xc7\x0c\xff" + b"\x00" * 4 + b"\x7f" * 8),  # A time after the year 9999.
        call_with(msgpack.encode(msgpack.Ext(11, b"\x01"))),
        call_with(msgpack.encode([[]] * 1_000_001)),
        call_with(msgpack.encode({"text": "x" * 2_000_000})),
    )
    assert all(each["call_error"] and "call" not in each for each in bad)
    assert good["call"]["args"] == [{"text": "x" * 2_000_000}]


def test_no_depth_of_nesting_fails_a_lease(api):
    depths = (*range(300, 1_100, 50), 100_000)
    api.enqueue(
        *(
            {"payload_base64": base64.b64encode(call_with(b"\x91" * n + b"\x01")).decode()}
            for n in depths
        )
    )
    body = {"worker": "w", "count": len(depths)}
    answer = api.raw("POST", f"/v1/queues/{api.queue}/leases", body)
    assert (answer.status, answer.body.count(b'"task_id"')) == (200, len(depths))


def test_values_are_counted_without_the_contents_of_strings():
    values = [1, -200, 2**40, 1.5, None, "é" * 9, "é" * 99, b"\x90" * 70_000, {"k": [True] * 20}]
    data = msgpack.encode(values)
    assert has_more_values(data, 31) and not has_more_values(data, 32)
    assert has_more_values(msgpack.encode(msgpack.Ext(2, data)), 1_000)


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (Any, {"a": [1, 2.5, None, "é"]}, {"a": [1, 2.5, None, "é"]}),
        (int | None, None, None),
        (bool, False, False),
        (datetime, "2026-01-02T12:00:00.000Z", NOON),
        (Point, {"x": 1, "data": "AP8="}, Point(1.0, b"\x00\xff")),
        (dict[int, date], {"1": "2026-01-02"}, {1: NOON.date()}),
    ],
)
def test_a_json_result_is_converted_to_the_return_annotation(app, api, annotation, sent, expected):
    job = task_returning(app, api, annotation).enqueue()
    (lease,) = api.lease()
    api("POST", EXTEND, {"lease_ms": 60_000, "progress_value": [1, 2]}, token=lease["token"])
    assert job.progress() == [1, 2]
    api("POST", ACK, {"result_value": sent}, token=lease["token"])
    assert job.result(timeout=30) == expected


@pytest.mark.parametrize("body", [{"result_value": 1}, {"result_base64": "xAEB"}])
def test_a_result_of_another_type_is_unreadable(app, api, body):
    job = task_returning(app, api, str).enqueue()
    api("POST", ACK, body, token=api.lease()[0]["token"])
    with pytest.raises(UnreadableResult):
        job.result(timeout=30)


def test_a_rejected_result_leaves_the_lease_held(api):
    (task_id,) = api.enqueue({"call": {"name": "f"}})
    path = ACK.format(token=api.lease()[0]["token"])
    api.raw("POST", path, {"result": "1", "result_value": None}).problem(400, "invalid_request")
    api.raw("POST", path, {"result_value": 2**64}).problem(400, "invalid_request")
    deep = b'{"result_value":' + b"[" * 100_000 + b"]" * 100_000 + b"}"
    api.raw("POST", path, deep).problem(400, "invalid_request")
    large = {"result_value": "x" * limits.RESULT_BYTES_MAX}
    api.raw("POST", path, large).problem(413, "payload_too_large")
    assert api.task(task_id)["state"] == "leased"
