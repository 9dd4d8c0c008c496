"""Tasks that declare what their decorators supply, and the warning for those that do not."""

import functools
import inspect
import re
from uuid import UUID, uuid4

import pytest
from tests.unit.app.test_decorated import (
    FIRST,
    KEY,
    KEYWORD,
    PASSWORD,
    Order,
    called,
    consuming,
    declare,
    giving,
    key_of,
    stacked,
    with_option,
)

from raftq import AmbiguousKeyWarning, App, InvalidArguments, InvalidTask, current
from raftq.app.serialization import envelope
from raftq.cli.inputs.call_arguments import as_annotated


def audited(function):
    return functools.wraps(function)(lambda first, *args, **named: function(first, *args, **named))


def in_tenant(function):
    @functools.wraps(function)
    def wrapper(*args, tenant, **kwargs):
        return f"{tenant}: {function(*args, **kwargs)}"

    return wrapper


def loading(function):
    return functools.wraps(function)(lambda user_id, *args: function(f"user {user_id}", *args))


def renaming(function):
    return functools.wraps(function)(lambda a, b, **named: function(a, b, **named))


def signed(function):
    function.__signature__ = inspect.signature(function)
    return function


class Proxy:
    """Applies a decorator while it poses as the function, as those of wrapt do."""

    __class__ = type(signed)

    def __init__(self, function, decorator=FIRST):
        self.__wrapped__, self._call = function, decorator(function)

    def __getattr__(self, name):
        return getattr(self.__wrapped__, name)

    def __call__(self, *args, **kwargs):
        return self._call(*args, **kwargs)


TENANT = {"injected": [], "consumed": ["tenant"]}
SESSION = {"injected": ["session"]}
AMBIGUOUS = [
    (FIRST, "session, order, language='en'", (99, "de"), SESSION),
    (FIRST, "session: int, order: int, reason", (99, 1), SESSION),
    (FIRST, "session, order, *more", (99, 1), SESSION),
    (KEYWORD, "user, order, session", (1, 99), SESSION),
    (KEYWORD, "user: int, order: int, *more, session", (1, 99), SESSION),
    (giving(), "user, order, copies=1", (1, 99), {"injected": []}),
    (giving(), "user, order, token: Secret[int] = 0", (1, 99), {"injected": []}),
    (stacked, "tenant, user, order, session", (1, 99), {"injected": ["tenant", "session"]}),
    (consuming, "order: int, copies: int = 1", (1, 99), TENANT),
    (lambda function: consuming(signed(function)), "order, copies=1", (1, 99), TENANT),
    (Proxy, "session, order, language='en'", (99, "de"), SESSION),
    (functools.cache, "user, order, copies=1", (1, 99), {"injected": []}),
    (renaming, "user, order, copies=1", (1, 99), {"injected": [], "consumed": []}),
    (audited, "order: int, copies: int = 1", (99, 1), {"injected": [], "consumed": []}),
    (loading, "user, order, copies=1", (1, 99), {"injected": ["user"], "consumed": ["user_id"]}),
]
OTHERS = [
    (FIRST, "session: 'OnlyForTypeCheckers', order, key: 'UUID'", (99, KEY), SESSION),
    (FIRST, "session, order, /, key: UUID", (99, KEY), {"injected": "session"}),
    (audited, "key: UUID, order", (KEY, 99), {"consumed": []}),
    (consuming, "order, /", (1, 99), {"consumed": ["tenant"]}),
    (lambda function: FIRST(consuming(function)), "order", (99,), {"injected": ["tenant"]}),
    (lambda function: FIRST(functools.cache(function)), "session, order", (99,), SESSION),
    (lambda function: function, "order", (99,), {"injected": []}),
]


@pytest.mark.parametrize(("decorator", "parameters", "args", "options"), AMBIGUOUS + OTHERS)
def test_a_declaration_gives_the_right_key_and_arguments(decorator, parameters, args, options):
    task = declare(decorator, parameters, unique_key="{order}", **options)
    assert key_of(task, *args) == "99"
    assert called(task, *args) == task(*args)
    with pytest.raises(InvalidArguments, match="missing"):
        task.enqueue()


@pytest.mark.parametrize(("decorator", "parameters", "args", "options"), AMBIGUOUS)
def test_the_warning_offers_the_right_declaration(decorator, parameters, args, options, caplog):
    task = declare(decorator, parameters, unique_key="{order}", name=uuid4().hex)
    with pytest.warns(AmbiguousKeyWarning) as caught:
        task.draft(*args)
        task.draft(*args)
    (warning,), (record,) = caught, caplog.records
    assert (warning.filename, str(warning.message)) == (__file__, record.reason)
    offered = re.findall(r"(injected=.*?) if", record.reason)
    assert options in [eval(f"dict({declaration})") for declaration in offered]


@pytest.mark.parametrize(("decorator", "parameters", "args", "options"), AMBIGUOUS)
def test_producers_and_workers_may_add_it_in_any_order(decorator, parameters, args, options):
    tasks = declare(decorator, parameters), declare(decorator, parameters, **options)
    for producer, worker in (tasks, tasks[::-1]):
        assert worker.decode_arguments(producer.payload(args, {}, {})) == ([*args], {})


@pytest.mark.parametrize("option", ["order_key", "limit_key", "fair_key", "debounce_key"])
def test_every_key_is_declared_or_warned_of(option):
    def key(**declared):
        options = {option: "{order}"} | ({"debounce": 1} if option == "debounce_key" else {})
        task = declare(FIRST, "session, order, language='en'", **declared).options(**options)
        return getattr(task.draft(99, "de")._new_task.options, option)

    assert key(**SESSION) == "99"
    with pytest.warns(AmbiguousKeyWarning):
        assert key() == "de"  # As in version 0.3.0.


def test_a_wrappers_positional_parameter_needs_its_own_declaration():
    task = declare(audited, "user, order", unique_key="{order}", injected=[])
    with pytest.warns(AmbiguousKeyWarning, match=r'consumed=\["first"\]'):
        assert key_of(task, 1, 99) == "99"
    task = declare(consuming, "password: Secret[str], user=''", unique_key="{user}", injected=[])
    with pytest.warns(AmbiguousKeyWarning):
        assert PASSWORD not in key_of(task, "acme", PASSWORD)
    for options in ({}, {"injected": []}):
        with pytest.raises(InvalidArguments, match=r'consumed=\["tenant"\]'):
            declare(consuming, "order", **options).enqueue("acme", 99)


@pytest.mark.parametrize(
    ("decorator", "parameters", "options", "masked"),
    [
        (KEYWORD, "user, password: Secret[str], session", SESSION, {1}),
        (consuming, "password: Secret[str]", {"consumed": ["tenant"]}, {1}),
        (consuming, "password: Secret[str], note=''", {"injected": []}, {0, 1}),
        (audited, "password: Secret[str], note", {"consumed": []}, {0}),
        (renaming, "user, password: Secret[str] = ''", {"consumed": []}, {1}),
        (loading, "key: Secret[str], note", {"injected": ["key"], "consumed": ["user_id"]}, {0}),
    ],
)
def test_secrets_are_masked(decorator, parameters, options, masked):
    payload = declare(decorator, parameters, **options).payload(("a", "b"), {}, {})
    assert set(envelope.unpack(payload).extras.secret) == masked


@pytest.mark.parametrize(
    ("decorator", "options"),
    [
        (FIRST, {"injected": ["sesion"]}),
        (FIRST, {"injected": [0]}),
        (FIRST, {"injected": True}),
        (FIRST, {"consumed": ["order"]}),
        (FIRST, SESSION | {"unique_key": "{session}"}),
        (lambda function: function, SESSION),
    ],
)
def test_a_wrong_declaration_is_rejected(decorator, options):
    with pytest.raises(InvalidTask):
        declare(decorator, "session, order", **options)


def test_a_call_cannot_pass_an_injected_argument():
    with pytest.raises(InvalidArguments, match="injected"):
        declare(KEYWORD, "order, session, **more", **SESSION).enqueue(99, session="mine")


@pytest.mark.parametrize("options", [{}, {"injected": []}])
def test_a_wrappers_keyword_is_part_of_the_call(options):
    task = declare(in_tenant, "order: Order", unique_key="{tenant}-{order.number}", **options)
    assert key_of(task, Order(7), tenant="acme") == "acme-7"
    assert called(task, Order(7), tenant="acme") == task(Order(7), tenant="acme")
    for keywords in ({}, {"tenant": "acme", "other": 1}):
        with pytest.raises(InvalidArguments):
            task.enqueue(Order(7), **keywords)


@pytest.mark.parametrize("apply", [Proxy, lambda function, decorator: decorator(function)])
def test_an_outer_decorator_may_supply_an_inner_wrappers_keyword(apply):
    task = declare(lambda function: apply(in_tenant(function), giving(tenant="acme")), "order")
    assert called(task, 7) == task(7)


def test_an_inner_wrapper_may_rename_an_injected_argument():
    task = declare(lambda function: FIRST(audited(function)), "session", consumed=[], **SESSION)
    assert called(task) == task()


def test_a_call_that_the_wrapper_cannot_take_is_rejected():
    with pytest.raises(InvalidArguments, match="decorator"):
        declare(audited, "order", consumed=[]).enqueue(order=7)


def test_a_wrapper_can_annotate_its_keyword():
    def annotating(function):
        wrapper = in_tenant(function)
        wrapper.__annotations__ = function.__annotations__ | {"tenant": UUID}
        return wrapper

    task = declare(annotating, "")
    assert task.decode_arguments(task.payload((), {"tenant": KEY}, {})) == ([], {"tenant": KEY})


def test_a_wrappers_keyword_changes_the_debounce_key_only_if_it_is_passed():
    def key(decorator, **keywords):
        draft = declare(decorator, "order", debounce="1s").draft(7, **keywords)
        return draft._new_task.options.debounce_key

    assert key(giving()) == key(with_option) != key(with_option, retries=1)


def test_a_bound_method_is_declared_without_its_instance():
    class Shop:
        @audited
        @KEYWORD
        def invoice(self, user, order, session): ...

    assert key_of(App().task(unique_key="{order}", **SESSION)(Shop().invoice), 1, 99) == "99"


def test_the_declaration_holds_on_every_route():
    app, received = App(), []

    @app.task(on="orders.*", **SESSION)
    @FIRST
    def invoice(session: dict, order: Order, route: str = "") -> None:
        received.append((route, order))

    @app.batch(**SESSION)
    @FIRST
    def invoices(session: list[dict], orders: list[Order]) -> None:
        received.append(("batch", *orders))

    @app.durable(**SESSION)
    @FIRST
    def load(session) -> Order:
        current().follow_up(invoice.draft(Order(7), "follow-up"))
        return Order(7)

    app.schedule(every="1h", args=[Order(7), "schedule"])(invoice)
    with app.testing() as testing:
        app.sync_schedules()
        app.chain(load.s(), invoice.s("chain")).enqueue()
        app.publish("orders.new", Order(7), "topic")
        invoice.enqueue(*as_annotated(invoice._arguments, ['{"number": 7}', "cli"], {})[0])
        invoices.enqueue(Order(7))
        testing.advance("1h")
        testing.run_pending()
    routes = ["batch", "follow-up", "schedule", "chain", "topic", "cli"]
    assert dict(received) == dict.fromkeys(routes, Order(7))
