"""A handler behaves with a rebuilt exception as it did with the original, or it is stopped."""

import asyncio
import email.message
import enum
import errno
import gc
import io
import json
import logging
import os
import subprocess
import sys
import threading
import traceback
import types
import urllib.error
import zlib
from collections import Counter, OrderedDict, defaultdict, namedtuple
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from itertools import pairwise
from pathlib import Path
from uuid import uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import DoNotRetry, KeyTaken, RetryLater, StepTimeout, TaskFailed, TimeLimitExceeded
from raftq.app.durable.failures.exception_records import RECORD_BYTES_MAX, rebuild, record_of
from raftq.app.durable.failures.exceptions import loaded_classes
from raftq.app.errors import LimitReached
from raftq.app.errors.remote_error import RemoteError
from raftq.protocol.fields import TaskState


class Lacking(BaseException):
    pass


def stop(name):
    raise Lacking(name)


def replayed(error, **options):
    record = record_of(error, **options)
    assert len(record) <= RECORD_BYTES_MAX
    return rebuild(record, stop)


def raised(function, *args):
    try:
        function(*args)
    except BaseException as error:
        return error
    raise AssertionError("nothing was raised")


class Declined(Exception):
    def __init__(self, detail, *, code=402):
        super().__init__(f"declined with {code}")
        self.detail, self._code = detail, code

    @property
    def code(self):
        return self._code


class Slotted(Exception):
    __slots__ = ("empty", "reason")

    def __init__(self, reason):
        self.reason = reason


class Reason(enum.Enum):
    FUNDS = "funds"
    FRAUD = object()


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True, slots=True)
class Charge:
    amount: object
    note: object = None


class Limit(msgspec.Struct, frozen=True):
    most: object


class Marker:
    pass


class Order(pydantic.BaseModel):
    count: int = pydantic.Field(gt=0)
    code: str = ""
    tags: list[str] = []

    @pydantic.field_validator("code")
    @classmethod
    def check(cls, code):
        raise ValueError("unknown code")


UNKNOWN = Marker()
Point = namedtuple("Point", "x y")


@pytest.mark.parametrize(
    ("error", "names"),
    [
        (KeyError("order"), ""),
        (raised(open, "/no/such/file"), "errno strerror filename filename2"),
        (OSError("only a message"), "errno filename"),
        (BlockingIOError(errno.EAGAIN, "later", 7), "characters_written"),
        (raised(b"a\xff".decode), "encoding object start end reason"),
        (raised("\udc80".encode), "encoding object start end reason"),
        (StopIteration((1, 2)), "value"),
        (SystemExit(3), "code"),
        (asyncio.CancelledError(), ""),
        (raised(__import__, "no_such_module"), "name path msg"),
        (raised(compile, "1 +", "file", "eval"), "lineno offset text filename"),
        (raised(getattr, None, "absent"), "name obj"),
        (raised(Decimal, "x").with_traceback(None), None),
        (subprocess.CalledProcessError(2, ["ls"], b"out", b"err"), "returncode cmd stdout stderr"),
        (raised(json.loads, "[1,"), "msg doc pos lineno colno"),
        (raised(msgspec.convert, "x", int), ""),
        (KeyTaken("taken", task_id="1"), "message facts code"),
        (TaskFailed("dead", uuid4(), TaskState.DEAD, ["KeyError: 1"]), "task_id state remote_type"),
        (RetryLater("soon", "2s"), "delay_ms"),
        (DoNotRetry("never"), ""),
        (StepTimeout("late"), "message errno"),
        (LimitReached(), ""),
        (TimeLimitExceeded(), ""),
        (Declined(Order(count=1), code=7), "detail code"),
        (Slotted(Reason.FRAUD), "reason"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_exception_keeps_its_class_texts_and_attributes(error, names):
    again = replayed(error)
    assert (str(again), repr(again), again.__class__) == (str(error), repr(error), type(error))
    if names is not None:
        assert type(again) is type(error)
        for name in ["args", *names.split()]:
            assert repr(getattr(again, name)) == repr(getattr(error, name))


@pytest.mark.slow
def test_a_validation_error_of_django_keeps_its_messages():
    from django.core.exceptions import ValidationError

    error = ValidationError({"name": ["too long"]})
    again = replayed(error)
    assert (type(again), str(again), repr(again)) == (ValidationError, str(error), repr(error))
    assert (again.args, again.message_dict) == (error.args, error.message_dict)


SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.complex_numbers(),
    st.text(st.characters()),
    st.binary(),
    st.binary().map(bytearray),
    st.uuids(),
    st.decimals(),
    st.fractions(),
    st.dates(),
    st.times(),
    st.timedeltas(),
    st.datetimes(timezones=st.sampled_from([None, ZoneInfo("Europe/Oslo")])),
    st.sampled_from([*Reason, Access(3), Path("a/b"), datetime.fromisoformat("2026-01-01T00+02")]),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.lists(inner, max_size=3).map(tuple),
        st.sets(st.integers(0, 7)),
        st.frozensets(st.integers(0, 7)),
        st.dictionaries(st.integers() | st.uuids(), inner, max_size=3),
        st.dictionaries(st.integers(), inner, max_size=3).map(OrderedDict),
        st.lists(st.integers()).map(Counter),
        st.builds(Charge, SCALARS),
        st.builds(Limit, SCALARS),
        st.builds(Point, SCALARS, SCALARS),
    ),
    max_leaves=6,
)


def chained(error, cause, notes):
    error.__cause__ = cause
    for note in notes:
        error.add_note(note)
    return error


ERRORS = st.recursive(
    st.one_of(st.builds(kind, VALUES) for kind in (KeyError, Declined, Slotted, SystemExit)),
    lambda inner: (
        st.builds(chained, inner, inner, st.lists(st.text(), max_size=2))
        | st.builds(BaseExceptionGroup, st.text(), st.lists(inner, min_size=1, max_size=3))
    ),
    max_leaves=4,
)


def described(error):
    if error is None:
        return None
    names = ("args", "detail", "reason", "code", "message", "__notes__", "__suppress_context__")
    return (
        type(error),
        str(error),
        [repr(getattr(error, name, "absent")) for name in names],
        [described(member) for member in getattr(error, "exceptions", ())],
        described(error.__cause__),
        described(error.__context__),
    )


@given(ERRORS)
def test_generated_exceptions_survive_a_round_trip(error):
    assert described(replayed(error)) == described(error)


def test_objects_that_are_compared_by_identity_keep_it():
    assert replayed(Declined(UNKNOWN)).detail is UNKNOWN


def test_a_subclass_of_a_collection_keeps_its_items():
    assert replayed(Declined(defaultdict(list, a=[1]))).detail["a"] == [1]


@pytest.mark.parametrize("only_class", [False, True])
def test_except_star_splits_a_rebuilt_group(only_class):
    group = ExceptionGroup("all", [Declined(1), ExceptionGroup("some", [KeyError(), OSError()])])
    caught = []
    try:
        raise replayed(group, only_class=only_class)
    except* Declined as part:
        caught += part.exceptions
    except* (KeyError, OSError) as part:
        caught += part.exceptions[0].exceptions
    assert [error.__class__ for error in caught] == [Declined, KeyError, OSError]


@pytest.mark.parametrize("only_class", [False, True])
def test_the_time_limit_is_still_not_an_exception(only_class):
    again = replayed(LimitReached(), only_class=only_class)
    assert isinstance(again, LimitReached) and isinstance(again, TimeLimitExceeded)
    assert not isinstance(again, Exception)


@pytest.mark.slow
def test_a_response_keeps_its_properties_and_methods_but_a_request_loses_its_credentials():
    import httpx2

    request = httpx2.Request("GET", "https://example.org/a", headers={"Authorization": "s3cr3t"})
    headers = {"Retry-After": "3", "Set-Cookie": "session"}
    response = httpx2.Response(429, json={"a": 1}, headers=headers, request=request)
    error = raised(response.raise_for_status)
    assert b"s3cr3t" not in zlib.decompress(record_of(error))
    again = replayed(error)
    assert type(again) is httpx2.HTTPStatusError
    assert isinstance(again.response, httpx2.Response) and again.response.is_client_error
    assert (again.response.status_code, again.response.json()) == (429, {"a": 1})
    assert (again.response.headers["retry-after"], again.request.url.path) == ("3", "/a")
    with pytest.raises(Lacking):
        again.request.headers["authorization"]


def test_recording_does_not_consume_the_body_of_an_http_error():
    headers = email.message.Message()
    headers["Retry-After"] = "3"
    with urllib.error.HTTPError("/a", 503, "Busy", headers, io.BytesIO(b"body")) as error:
        again = replayed(error)
        assert error.read() == b"body"
    assert (again.code, again.reason, again.headers["retry-after"]) == (503, "Busy", "3")
    assert str(again) == str(error)
    with pytest.raises(Lacking):
        again.read()


@pytest.mark.parametrize("data", ['{"count": 0, "code": "x", "tags": 1}', "{}", "{"])
def test_a_validation_error_keeps_its_errors(data):
    error = raised(Order.model_validate_json, data)
    again = replayed(error)
    assert isinstance(again, pydantic.ValidationError)
    assert (str(again), again.title, again.json()) == (str(error), error.title, error.json())
    with pytest.raises(Lacking):
        replayed(error, only_class=True).errors()


def test_only_the_use_of_an_unstored_value_is_reported():
    again = replayed(Declined(threading.Lock()))
    assert (again.code, str(again), hasattr(again, "absent")) == (402, "declined with 402", False)
    with pytest.raises(Lacking, match=r"^Declined\.detail$"):
        getattr(again, "detail", None)
    again.detail = 1
    assert again.detail == 1

    charge = replayed(Declined(Charge(5, threading.Lock()))).detail
    assert charge.amount == 5
    with pytest.raises(Lacking, match=r"^Declined\.detail\.note$"):
        assert charge.note


@pytest.mark.parametrize(
    "use", [bool, str, "{}".format, list, lambda x: x == 1, lambda x: isinstance(x, int)]
)
def test_an_unstored_item_of_a_collection_cannot_be_used(use):
    first, second = replayed(KeyError(1, threading.Lock())).args
    assert first == 1
    with pytest.raises(Lacking):
        use(second)


def test_large_values_are_left_out_before_small_ones():
    error = subprocess.CalledProcessError(2, ["ls"], os.urandom(40_000), b"short")
    again = replayed(error)
    assert (again.returncode, again.stderr, str(again)) == (2, b"short", str(error))
    with pytest.raises(Lacking):
        assert again.stdout


def test_a_missing_message_stops_a_handler_but_not_a_log_or_a_traceback(caplog):
    again = replayed(chained(Declined("x"), KeyError("y"), ["note"]), only_class=True)
    with pytest.raises(Lacking):
        str(again)
    logging.getLogger("shop").error("failed: %s", again, exc_info=again)
    assert "Declined" in caplog.text and "Declined" in "".join(traceback.format_exception(again))
    assert RemoteError.of(again).type == RemoteError.of(Declined("x")).type


def test_a_rebuilt_exception_can_be_the_cause_of_a_recorded_one():
    cause = replayed(chained(KeyError(), replayed(Declined(threading.Lock())), [])).__cause__
    assert isinstance(cause, Declined) and cause.code == 402
    with pytest.raises(Lacking):
        assert cause.detail


def test_cycles_long_chains_and_broken_methods_are_tolerated():
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError

    error = Broken()
    error.itself = [error] * 1_000
    for _ in range(2_000):
        error = chained(Broken(), error, [])
    assert isinstance(replayed(error).__cause__, Broken)
    error.itself = [error] * 1_000
    assert isinstance(replayed(error), Broken)


def test_rebuilding_runs_no_constructor_finalizer_or_subclass_hook():
    calls = []

    class Resource:
        def __del__(self):
            calls.append("finalized")

    class Registered(Exception):
        def __init_subclass__(cls):
            calls.append("subclassed")

        def __new__(cls, resource):
            calls.append("created")
            return super().__new__(cls)

        def __init__(self, resource):
            calls.append("initialized")
            self.resource, self.lock, resource.size = resource, threading.Lock(), 3

    error = Registered(Resource())
    calls.clear()
    assert replayed(error).resource.size == 3
    gc.collect(1)
    assert not calls


def local_class():
    class Local(Exception):
        pass

    return Local


def test_a_local_class_is_the_one_that_the_caller_uses_or_else_the_newest():
    kinds = [local_class() for _ in range(3)]
    record = record_of(kinds[0]())
    assert type(rebuild(record, stop)) is kinds[2]
    own = kinds[1]
    assert type(rebuild(record, stop)) is own


def test_each_class_that_a_factory_made_under_one_name_matches():
    kinds = [type("NoSuchKey", (Declined,), {}) for _ in range(2)]
    assert all(isinstance(replayed(kinds[0]("x")), kind) for kind in kinds)


def elsewhere(monkeypatch, module, source, error):
    """Return the record of an error whose module has been unloaded since."""
    loaded = types.ModuleType(module)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, module, loaded)
        exec(source, vars(loaded))
        record = record_of(eval(error, vars(loaded)))
    for value in vars(loaded).values():
        if isinstance(value, type):
            value.__qualname__ = "Unloaded"
    return record


def test_a_class_that_is_not_imported_yet_is_replaced_by_its_bases(monkeypatch, tmp_path):
    source = "class Reply: status = 0\nclass Down(OSError):\n code = 503\n def wait(self): ..."
    (tmp_path / "carrier.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    source += "\nerror = Down('down')\nerror.reply = Reply()\nerror.reply.status = 5"
    again = rebuild(elsewhere(monkeypatch, "carrier", source, "error"), stop)
    assert isinstance(again, OSError) and "carrier" not in sys.modules
    assert (type(again).__name__, str(again), again.code) == ("Down", "down", 503)
    assert again.reply.status == 5
    with pytest.raises(Lacking):
        again.wait()


def test_a_renamed_class_needs_an_alias(monkeypatch):
    record = elsewhere(monkeypatch, "payments", "class Refused(Exception): ...", "Refused()")
    with pytest.raises(Lacking, match=r"payments\.Refused"):
        rebuild(record, stop)
    monkeypatch.setitem(sys.modules, "payments", types.ModuleType("payments"))
    with pytest.raises(Lacking, match=r"payments\.Refused"):
        rebuild(record, stop)
    sys.modules["payments"].Refused = Declined
    assert isinstance(rebuild(record, stop), Declined)


def test_a_moved_class_is_not_replaced_by_its_bases_while_its_old_module_is_not_imported(
    monkeypatch,
):
    record = elsewhere(
        monkeypatch, "tests.tidy.old", "class Declined(Exception): ...", "Declined()"
    )
    monkeypatch.setattr(loaded_classes, "_is_importable", lambda _: True)
    with pytest.raises(Lacking):
        rebuild(record, stop)


def test_a_class_of_a_script_is_found_whether_the_script_is_run_or_imported(monkeypatch):
    def load(name):
        script = types.ModuleType(name)
        exec("__file__ = '/srv/till.py'\nclass Error(Exception): ...", vars(script))
        monkeypatch.setitem(sys.modules, name, script)
        return script.Error

    record = record_of(load("__main__")())
    kind = load("__main__")
    assert type(rebuild(record, stop)) is kind
    monkeypatch.undo()
    kind = load("till")
    assert type(rebuild(record, stop)) is kind


def test_an_exit_stack_can_follow_a_context_that_was_not_stored():
    errors = [KeyError() for _ in range(100)]
    for error, context in pairwise(errors):
        error.__context__ = context

    def clean_up():
        raise replayed(errors[0])

    with pytest.raises(KeyError), ExitStack() as stack:
        stack.callback(clean_up)


@pytest.mark.parametrize("record", [b"", b"garbage", record_of(KeyError())[:-9]])
def test_an_unreadable_record_is_reported(record):
    with pytest.raises(Lacking):
        rebuild(record, stop)


def test_a_deeply_nested_group_is_rebuilt_within_the_recursion_limit():
    group = ValueError("innermost")
    for _ in range(250):
        group = ExceptionGroup("nested", [group])
    record = record_of(group)

    def rebuild_below(frames):
        if frames:
            return rebuild_below(frames - 1)
        return rebuild(record, on_unstored=pytest.fail, on_missing_class=pytest.fail)

    rebuilt = rebuild_below(500)
    for _ in range(250):
        (rebuilt,) = rebuilt.exceptions
    assert isinstance(rebuilt, ValueError)  # A record omits the message at this depth.
