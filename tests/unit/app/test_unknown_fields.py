"""Fields of an argument that a worker's code does not know are reported, and survive `again`."""

import functools
import os
from dataclasses import dataclass, field, make_dataclass, replace
from typing import TypedDict
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from raftq import App, Secret, current
from raftq.app.errors import InvalidArguments, RunFailed
from raftq.app.execution.app_attempts import prepare_run
from raftq.app.execution.run import Run
from raftq.app.serialization import envelope, value_channels
from raftq.app.tasks import stored_arguments
from raftq.app.tasks.arguments import CallArguments
from raftq.codecs import Encrypt
from raftq.protocol import limits
from raftq.protocol.wire.edited_calls import edited_payload
from raftq.protocol.wire.envelope import Extras


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(value_channels, "_logged_changes", set())


def declare(annotation, body=lambda plan: None, app=None):
    def subscription(plan, month=0):
        return body(plan)

    subscription.__annotations__ = {"plan": annotation}
    return (app or App()).durable(subscription)


def after_round(old, new, value, change=lambda plan: plan, **extras):
    """Return what the new code reads after the old code has passed its argument to `again`."""
    old_task, new_task = declare(old), declare(new)
    sent = envelope.unpack((declare(object) if extras else new_task)._payload([value], {}, {}))
    sent = msgspec.structs.replace(sent, extras=msgspec.structs.replace(sent.extras, **extras))
    for _ in range(2):
        call = old_task._read(sent)
        given = CallArguments([], {"plan": change(*call.args, *call.kwargs.values())})
        payload = old_task._payload(given.args, given.kwargs, {})
        sent = envelope.unpack(stored_arguments.keep_unknown_fields(call, given, payload))
    return new_task._read(sent).kwargs["plan"]


def unknown(old, new, value):
    sent = envelope.unpack(declare(new)._payload([value], {}, {}))
    return stored_arguments.unknown_fields(declare(old)._read(sent))


def class_of(kind, is_new, name="Plan"):
    fields = [("cents", int), *[("discount", int, 0)] * is_new]
    if kind == "dataclass":
        return make_dataclass(name, fields, frozen=True)
    if kind == "struct":
        return msgspec.defstruct(name, fields, frozen=True, tag=True, omit_defaults=True)
    hints = {spec[0]: int for spec in fields}
    if kind == "typed_dict":
        return TypedDict(name, hints, total=False)
    members = {"__annotations__": hints, "__module__": __name__}
    members |= {"discount": 0} if is_new else {}
    if kind == "model":
        return type(pydantic.BaseModel)(name, (pydantic.BaseModel,), members, frozen=True)
    import attrs

    return attrs.frozen(type(name, (), members))


CLASSES = ["dataclass", "struct", "model", pytest.param("attrs", marks=pytest.mark.slow)]
Old, New = class_of("dataclass", False), class_of("dataclass", True)


@pytest.mark.parametrize("kind", [*CLASSES, "typed_dict"])
@pytest.mark.parametrize(
    ("shape", "wrap", "place"),
    [
        (lambda t: t, lambda x: x, ".discount"),
        (lambda t: list[t | None], lambda x: [None, x], "[…].discount"),
        (lambda t: dict[int, tuple[str, t]], lambda x: {7: ("a", x)}, "[…][…].discount"),
        (lambda t: TypedDict("Box", {"item": t}), lambda x: {"item": x}, ".item.discount"),
        (lambda t: Secret[t], lambda x: x, "[…]"),
    ],
)
def test_an_unchanged_argument_keeps_its_unknown_fields(kind, shape, wrap, place):
    old, new = class_of(kind, False), class_of(kind, True)
    value = wrap(new(cents=900, discount=400))
    assert after_round(shape(old), shape(new), value) == value
    assert unknown(shape(old), shape(new), value) == [f"plan{place}"]
    assert unknown(shape(new), shape(new), value) == []


@pytest.mark.parametrize("kind", CLASSES)
def test_the_members_of_sets_and_unions_keep_their_own_fields(kind):
    old, new, other = class_of(kind, False), class_of(kind, True), class_of(kind, True, "Trial")
    plans = {new(cents=cents, discount=cents * 7 % 20) for cents in range(20)}
    assert after_round(set[old], set[new], plans) == plans
    mixed = [new(cents=1, discount=2), other(cents=3, discount=4)]
    assert after_round(list[other | old], list[other | new], mixed) == mixed


def test_items_that_differ_only_in_unknown_fields_keep_their_order():
    plans = [New(1, discount) for discount in (3, 1, 2)]
    assert after_round(list[Old], list[New], plans) == plans


def test_the_order_of_nested_sets_does_not_exchange_the_fields_of_two_items():
    old = make_dataclass("Plan", [("days", set[int])])
    new = make_dataclass("Plan", [("days", list[int]), ("discount", int, 0)])
    read = after_round(list[old], list[new], [new([2, 1], 10), new([3, 2], 20)])
    assert read == [new([1, 2], 10), new([2, 3], 20)]


def test_a_field_after_a_long_list_is_reported():
    old = make_dataclass("Box", [("plans", list[Old])])
    assert unknown(old, dict, {"plans": [{"cents": 1}] * 2_000, "tax": 1}) == ["plan.tax"]


def test_an_unknown_field_of_a_nested_model_stays_unset():
    inner = class_of("model", True)
    old = pydantic.create_model("Box", item=(class_of("model", False), pydantic.Field(alias="It")))
    new = pydantic.create_model(
        "Box",
        item=(inner, pydantic.Field(alias="It")),
        id=(UUID, pydantic.Field(default_factory=uuid4)),
    )
    read = after_round(old, new, box := new(It=inner(cents=1, discount=2)))
    assert (read, read.model_fields_set) == (box, {"item"})


def test_a_modified_argument_keeps_its_modification_and_a_copy_is_a_new_value():
    def rotate(plans):
        plans.append(plans.pop(0))
        return plans

    plans = [New(1, 1), New(2, 2), New(3, 3)]
    assert after_round(list[Old], list[New], plans, rotate) == [New(3), New(1), New(2)]
    assert after_round(Old, New, New(900, 400), lambda plan: replace(plan)) == New(900)


def test_the_value_of_a_default_factory_is_stored_beside_the_unknown_fields():
    old = make_dataclass("Plan", [("cents", int), ("id", UUID, field(default_factory=uuid4))])
    ids = set()
    assert after_round(old, New, New(9, 4), lambda plan: ids.add(plan.id) or plan) == New(9, 4)
    assert len(ids) == 1


def test_a_field_that_a_validator_migrates_is_applied_once():
    class Plan(pydantic.BaseModel):
        cents: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def migrate(cls, data):
            return {"cents": data["cents"] - data.get("discount", 0)}

    assert after_round(Plan, New, New(900, 400)) == New(500)


def test_aliases_and_allowed_extras_are_known():
    alias = pydantic.Field(validation_alias=pydantic.AliasChoices("rebate", "discount"))
    renamed = pydantic.create_model("Plan", cents=(int, ...), rebate=(int, alias))
    free = pydantic.create_model("Plan", __config__={"extra": "allow"})
    for reader in (renamed, free, dict[str, int], object):
        assert unknown(reader, New, New(900, 400)) == []


def test_a_field_from_json_is_still_read_as_json():
    new = make_dataclass("Plan", [("cents", int), ("codes", dict[int, bytes] | None, None)])
    sent = {"cents": 900, "codes": {"1": "YQ=="}}
    assert after_round(Old, new, sent, is_json=True) == new(900, {1: b"a"})


@pytest.mark.parametrize(("is_edited", "state"), [(False, "waits"), (True, "dead")])
def test_a_round_with_a_field_from_json_waits_for_code_that_can_read_it(is_edited, state):
    task, sender = declare(Old), declare(object)
    sent = envelope.unpack(sender._payload([{"cents": 900, "coupon": "x"}], {}, {}))
    call = task._read(msgspec.structs.replace(sent, extras=Extras(is_json=True)))
    given = CallArguments(call.args, {"month": 1})
    payload = task._payload(given.args, given.kwargs, {})
    payload = stored_arguments.keep_unknown_fields(call, given, payload)
    assert not envelope.unpack(payload).extras.edited  # A worker of 0.3.0 would fail the task.
    if is_edited:
        payload = edited_payload(payload, None, {"month": 2})

    older = App()

    @older.durable
    def subscription(plan: Old): ...

    run = Run(bytes(16), "default", 1, 1, payload)
    with pytest.raises({"waits": InvalidArguments, "dead": RunFailed}[state]):
        prepare_run(older, run, envelope.unpack(payload), takes_results=False)


def test_fields_that_exceed_the_size_of_a_round_are_dropped_with_a_warning(caplog):
    new = make_dataclass("Plan", [("cents", int), ("scan", bytes, b"")])
    assert after_round(Old, new, new(1, bytes(limits.ROUND_PAYLOAD_BYTES_MAX))) == new(1)
    assert caplog.messages == ["unknown_field_dropped"]


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_worker_warns_once_and_a_replay_gives_only_a_notice(is_encrypted, caplog):
    app = App(codecs=[Encrypt([os.urandom(32).hex()])] if is_encrypted else [])

    def with_session(function):
        return functools.wraps(function)(lambda *args: function("session", *args))

    @app.durable
    @with_session
    def subscription(session, plan: Old):
        current().wait_signal("due")
        return current().again(plan)

    @dataclass
    class Newer:
        cents: int
        coupon: str

    with app.testing() as testing:
        draft = subscription.draft(Old(900))
        call = envelope.unpack(draft._new_task.payload)
        call.args[0] = msgspec.Raw(msgspec.msgpack.encode(Newer(900, "hunter2")))
        draft._new_task = msgspec.structs.replace(draft._new_task, payload=envelope.packed(call))
        job = draft.enqueue()
        for _ in range(3):
            job.signal("due")
            testing.run_pending()
        assert job.steps().rounds == 3
        assert app.replay(job) == []
        (notice,) = app.replay(job, notices=True)
    assert notice.kind == "unknown_field" and "plan.coupon" in notice.text
    (record,) = caplog.records
    assert "plan.coupon" in record.reason and "hunter2" not in str(vars(record))


def test_the_warnings_of_a_task_are_bounded(caplog):
    task, sender = declare(Old), declare(object)
    for number in range(40):
        payload = sender._payload([{"cents": 1, "a@example.org": 1, f"f{number}": 1}], {}, {})
        task._arguments.next_inspection_at = 0
        stored_arguments.warn_of_unknown_fields(task._read(envelope.unpack(payload)))
    assert len(caplog.records) == 16
    assert not any("example" in record.reason for record in caplog.records)
