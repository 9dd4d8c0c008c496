"""Options and schedules survive a round trip through JSON."""

from uuid import UUID

import msgspec
import pytest
from msgspec import structs

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.fields import BackoffKind, OnConflict, OnParentFailure, Overlap
from raftq.protocol.options import Backoff, NewTask, Schedule, TaskOptions
from raftq.protocol.replies import LeasedTask, TaskPayload
from raftq.protocol.wire.json_form import form_of, to_json

PARENT = UUID(int=7)
FULL = TaskOptions(
    expires_at_ms=1,
    expires_after_ms=2,
    backoff=Backoff(3, BackoffKind.LINEAR, 4, 5),
    crashes_max=6,
    unique_key="u",
    on_conflict=OnConflict.REPLACE,
    unique_ms=7,
    order_key="o",
    limit_key="l",
    fair_key="f",
    depends_on=[PARENT.bytes],
    on_parent_failure=OnParentFailure.WAIT,
    result_ttl_ms=8,
    confirm_within_ms=9,
    name="invoice",
    check_queue="c",
    debounce_key="d",
    debounce_max_ms=10,
)


def new_id() -> bytes:
    return b"n" * 16


def read(kind: type[msgspec.Struct], text: bytes | str) -> object:
    form = form_of(kind, is_request=True)
    return form.read(msgspec.json.decode(text, type=form.kind), new_id)


def test_every_option_survives_a_json_round_trip() -> None:
    plain = TaskOptions()
    changed = [
        name for name in plain.__struct_fields__ if getattr(FULL, name) != getattr(plain, name)
    ]
    assert changed == list(TaskOptions.__struct_fields__), "the example changes every option"
    text = msgspec.json.encode(to_json(FULL))
    assert msgspec.json.decode(text)["depends_on"] == [str(PARENT)]
    assert read(TaskOptions, text) == FULL


@pytest.mark.parametrize("options", ["null", "{}"])
def test_default_options_make_a_plain_task(options: str) -> None:
    assert read(NewTask, f'{{"options":{options}}}') == NewTask(new_id(), b"")


@pytest.mark.parametrize("payload", [b"text", b"", b"\xff\x00"])
def test_a_schedule_that_was_read_can_be_put_again(payload: bytes) -> None:
    schedule = Schedule(
        "q", payload, cron="0 8 * * *", timezone="Europe/Berlin", overlap=Overlap.SKIP, options=FULL
    )
    assert read(Schedule, msgspec.json.encode(to_json(schedule))) == schedule


def test_a_payload_that_is_given_twice_or_is_too_large_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="not both"):
        read(Schedule, '{"queue":"q","payload":"a","payload_base64":"YQ=="}')
    with pytest.raises(InvalidRequest, match="not valid base64"):
        read(Schedule, '{"queue":"q","payload_base64":"!"}')
    edge = "x" * limits.SCHEDULE_PAYLOAD_BYTES_MAX
    assert read(Schedule, f'{{"queue":"q","payload":"{edge}"}}') == Schedule("q", edge.encode())
    with pytest.raises(PayloadTooLarge) as rejected:
        read(Schedule, f'{{"queue":"q","payload":"{edge}x"}}')
    assert rejected.value.facts["bytes_max"] == limits.SCHEDULE_PAYLOAD_BYTES_MAX


@pytest.mark.parametrize(
    ("payload", "text", "encoded"),
    [
        (b"gr\xc3\xbc\xc3\x9fe", "grüße", "Z3LDvMOfZQ=="),
        (b"\xff", None, "/w=="),
        (None, None, None),
    ],
)
def test_bytes_are_shown_as_text_and_base64(
    payload: bytes | None, text: str | None, encoded: str | None
) -> None:
    shown = msgspec.to_builtins(to_json(TaskPayload(PARENT.bytes, payload)))
    assert shown == {"id": str(PARENT), "payload": text, "payload_base64": encoded}


def test_json_keeps_the_order_of_fields() -> None:
    lease = LeasedTask(PARENT.bytes, "q", 7, 1, b"a", 5_000)
    shown = msgspec.to_builtins(to_json(lease))
    expected = [each.name for each in structs.fields(LeasedTask) if each.required]
    assert list(shown) == ["payload_base64" if name == "payload" else name for name in expected]
