"""The private parts of Python and of libraries behave as the adapters of the App assume."""

import asyncio
import importlib
import sys
import traceback

import pydantic
import pytest
import sqlalchemy
from tests.support.asyncs import asynchronous

from raftq import TimeLimitExceeded
from raftq.app.durable.failures.exceptions import interpreter_internals
from raftq.app.durable.records import function_internals, step_digests
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors import LimitReached
from raftq.app.serialization import pydantic_internals
from raftq.sqlalchemy.sqlalchemy_internals import has_autocommit_level


def test_time_limit_skips_a_handler_for_exception():
    assert issubclass(TimeLimitExceeded, Exception)
    try:
        raise LimitReached
    except Exception:
        pytest.fail("a retry loop would swallow the time limit")
    except TimeLimitExceeded:
        pass


@asynchronous
async def test_asyncio_shows_its_callbacks_its_waiting_frames_and_the_exit_of_a_timeout():
    async def outer():
        async with asyncio.timeout(0):
            await asyncio.sleep(60)

    await asyncio_internals.check_asyncio(is_required=True)
    task = asyncio.create_task(outer())
    await asyncio.sleep(0)
    names = [frame.f_code.co_name for frame in asyncio_internals.waiting_frames(task)]
    assert names == ["outer", "sleep"]
    with pytest.raises(TimeoutError) as raised:
        await task
    codes = [frame.f_code for frame, _ in traceback.walk_tb(raised.tb)]
    assert asyncio_internals.TIMEOUT_EXIT in codes


def test_stack_shows_the_callers_and_their_classes():
    class Local:
        pass

    assert interpreter_internals.calling_frames()[0] is sys._getframe()
    assert interpreter_internals.calling_modules()[0] == __name__
    assert interpreter_internals.calling_package() == "_pytest"
    assert interpreter_internals.class_in_callers([KeyError, Local]) is Local
    assert not interpreter_internals.is_native(Local)
    assert interpreter_internals.is_native(type(iter([])))  # It has no `__new__` of its own.


def test_module_is_flagged_only_during_its_import(tmp_path, monkeypatch):
    (tmp_path / "half_imported.py").write_text(
        f"import sys\nfrom {interpreter_internals.__name__} import is_being_imported\n"
        "was_flagged = is_being_imported(sys.modules[__name__])"
    )
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("half_imported")
    del sys.modules["half_imported"]
    assert module.was_flagged and not interpreter_internals.is_being_imported(module)


def test_digest_of_a_lambda_is_the_same_in_every_python():
    def step(amount):
        return lambda: print("charge", amount.real)

    function = step(5)
    function.__module__ = "shop"
    assert list(function_internals.captured_values(function)) == [5]
    assert function_internals.names_and_strings(function) == ["print", "real", "charge"]
    assert step_digests.of_function(function, (), {}) == 1012902988


def test_pydantic_shows_its_aliases_hooks_and_hidden_values():
    @pydantic.dataclasses.dataclass
    class Line:
        count: int = pydantic.Field(1, serialization_alias="n", validation_alias="amount")

    class Order(pydantic.BaseModel, extra="allow"):
        line: Line = pydantic.Field(validation_alias=pydantic.AliasPath("lines", 0))
        _seen: int = 3

    order = Order(lines=[{}], note="fragile")
    assert pydantic_internals.field_keys(Order) == {
        Order: {"line": ("line", (("lines", 0),))},
        Line: {"count": ("n", (("amount",),))},
    }
    assert pydantic_internals.is_pydantic_dataclass(Line)
    assert pydantic_internals.is_root_model(pydantic.RootModel[int])
    assert pydantic_internals.is_complete(Order)
    assert pydantic_internals.declared_fields(Line)["count"].default == 1
    assert pydantic_internals.has_model_hooks(Order)
    assert not pydantic_internals.has_model_hooks(pydantic.RootModel[int])
    assert pydantic_internals.extra_fields(order)["note"] == "fragile"
    assert pydantic_internals.private_attributes(order) == {"_seen": 3}


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_sqlalchemy_reports_the_autocommit_level_of_an_engine(level):
    engine = sqlalchemy.create_engine("sqlite://", isolation_level=level)
    with engine.connect() as connection:
        assert has_autocommit_level(connection) == (level == "AUTOCOMMIT")
    engine.dispose()
