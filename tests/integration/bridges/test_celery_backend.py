"""Celery's result backend against the settings and methods of the Redis backend."""

import ast
import re
import socket
import subprocess
import sys
import uuid
import warnings
from pathlib import Path
from types import SimpleNamespace

import celery
import pytest
from celery.app.defaults import DEFAULTS
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from kombu.utils.url import maybe_sanitize_url
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq.celery import backend_settings, celery_internals
from raftq.celery.backend import Backend
from raftq.celery.chords import Chord
from raftq.client import UnavailableError
from raftq.client.consuming import cluster_url
from raftq.local_cluster import LocalCluster

BACKENDS = Path(celery.__file__).parent / "backends"
REDIS = (BACKENDS / "redis.py").read_text()  # Importing it would need the redis package.
IMPLEMENTED = {
    "result_backend_transport_options",
    "result_chord_join_timeout",
    "result_failure_expires",
}
REDIS_SETTINGS = sorted(
    {*re.findall(r"""\b_?get\(\s*['"]((?:redis|result)_\w+)""", REDIS)}
    | {*re.findall(r"conf\.(result_\w+)", REDIS)}
    | {name for name in DEFAULTS if name.startswith("redis_")}
)
REDIS_OPTIONS = sorted({*re.findall(r"""transport_options(?:\.get\(|\[)\s*['"](\w+)""", REDIS)})
INHERITED = {"forget", "on_task_call"}
"""Redis overrides these only to subscribe to a channel, or to unsubscribe."""
ABSENT = {"ConnectionPool", "client", "on_result_fulfilled"}
"""These expose Redis's connections and subscriptions, and raise AttributeError."""
SUCCESS = "SUCCESS"


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("backend"), size=1) as cluster:
        yield cluster.nodes[0].native


@pytest.fixture(autouse=True)
def _isolated(monkeypatch):
    monkeypatch.setattr(backend_settings, "_warned", set())
    monkeypatch.setattr(cluster_url, "_clients", clients := {})
    yield
    for client in clients.values():
        client.close()


@pytest.fixture
def url(address):
    return f"raftq://{address}/{uuid.uuid4().hex}"


@pytest.fixture
def closed_url(monkeypatch):
    """A call that ignores the connect timeout exceeds the test's time limit."""
    monkeypatch.setattr(cluster_url, "_CONNECT_SECONDS", 0.05)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"raftq://127.0.0.1:{closed.getsockname()[1]}?timeout=1h"


def make(url, options=None, **settings):
    app = celery.Celery(broker="memory://", backend=url, set_as_current=False)
    app.conf.update(result_backend_transport_options=options or {}, **settings)
    return app


def warnings_of_two_apps(url, options=None, **settings):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            assert make(url, options, **settings).backend
    return [str(each.message) for each in caught]


def run(program, url):
    command = [sys.executable, "-c", program, url]
    ended = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0, ended.stderr


def test_each_redis_setting_is_implemented_or_warns_once(url):
    assert {"redis_host", "redis_backend_health_check_interval"} < {*REDIS_SETTINGS}
    assert warnings_of_two_apps(url) == []
    for name in {*REDIS_SETTINGS} - IMPLEMENTED - {*REDIS_OPTIONS}:
        assert [name in each for each in warnings_of_two_apps(url, **{name: 7})] == [True], name


def test_each_transport_option_is_implemented_or_warns_once(url):
    assert {"retry_policy", "master_name"} < {*REDIS_OPTIONS}
    for name in {*REDIS_OPTIONS, "visibility_timeout"} - {*backend_settings.TRANSPORT_OPTIONS}:
        (message,) = warnings_of_two_apps(url, {name: 7})
        assert name in message


def test_each_redis_method_is_implemented_or_absent(url):
    source = ast.parse(REDIS + (BACKENDS / "asynchronous.py").read_text())
    methods = {
        method.name
        for each in source.body
        if getattr(each, "name", "") in ("RedisBackend", "AsyncBackendMixin")
        for method in each.body
        if isinstance(method, ast.FunctionDef) and not method.name.startswith("_")
    }
    assert {"expire", "add_pending_result"} < methods
    backend = make(url).backend
    assert methods - INHERITED - ABSENT - {*vars(Backend), *vars(backend)} == set()
    assert not [name for name in ABSENT if hasattr(backend, name)]


def test_reports_show_a_url_with_several_nodes_without_its_token(monkeypatch):
    url = "raftq://:secret@127.0.0.1:1,127.0.0.1:2/shop"
    report = make(url).bugreport()
    assert "127.0.0.1:1,127.0.0.1:2" in report and "secret" not in report
    utils = celery.app.utils  # Celery 5.3 has the following name in this module.
    monkeypatch.setattr(utils, "maybe_sanitize_url", maybe_sanitize_url, raising=False)
    celery_internals.patch_url_masking()
    assert utils.maybe_sanitize_url(url) == url.replace("secret", "**")
    assert utils.maybe_sanitize_url("redis://:secret@host/0") == "redis://:**@host/0"


def test_global_keyprefix_separates_results(url):
    one, other = (make(url, {"global_keyprefix": each}) for each in ("{one}:", "{other}:"))
    one.backend.mark_as_done("a", 1)
    assert (one.AsyncResult("a").get(timeout=30), other.AsyncResult("a").state) == (1, "PENDING")


def test_failures_have_their_own_expiry(url):
    app = make(url, result_failure_expires=0.01, result_expires="3600")
    app.backend.mark_as_done("good", 1)
    app.backend.mark_as_started("bad")
    app.backend.mark_as_failure("bad", ValueError())
    wait_until(lambda: app.AsyncResult("bad").state == "PENDING")
    assert app.AsyncResult("good").state == SUCCESS


def test_success_is_kept_even_with_an_expiry_of_a_century(url):
    app = make(url, result_expires=100 * 365 * 86_400)
    app.backend.mark_as_done("a", 1)
    app.backend.mark_as_failure("a", ValueError())
    assert app.AsyncResult("a").state == SUCCESS


@pytest.mark.only_if(
    hasattr(KeyValueStoreBackend, "supports_result_compression"), reason="needs Celery 5.7"
)
def test_results_are_compressed(url):
    app = make(url, result_compression="gzip")
    app.backend.mark_as_done("a", "x" * 10_000)
    assert len(app.backend.get(app.backend.get_key_for_task("a"))) < 1_000
    assert app.AsyncResult("a").get(timeout=30) == "x" * 10_000


def test_keys_can_be_counted_and_expired(url):
    backend = make(url).backend
    assert [backend.incr("count"), backend.incr(b"count")] == [1, 2]
    backend.set("kept", "a")
    backend.set("text", "a")
    backend.set("kept", "b", 3_600)
    backend.set("short", "a", expires=0.01)
    assert [backend.expire(key, 0.01) for key in ("count", "text", "none")] == [True, True, False]
    wait_until(lambda: backend.mget(["count", "text", "short"]) == [None] * 3)
    assert backend.get("kept") == b"b"


@pytest.mark.parametrize(
    ("options", "ids", "expected"),
    [
        ({}, "ab", [0, 1]),
        ({"result_chord_ordered": False}, "ab", [1, 0]),
        ({"global_keyprefix": "shop:"}, "aa", [0, 1]),
    ],
)
def test_chord_body_receives_each_position_once(url, monkeypatch, options, ids, expected):
    backend, bodies = make(url, options).backend, []
    monkeypatch.delattr(KeyValueStoreBackend.__base__, "chord_expires", raising=False)  # As in 5.3.
    body = SimpleNamespace(delay=bodies.append)
    monkeypatch.setattr("raftq.celery.chords.signature", lambda *_, **__: body)
    backend.set_chord_size("group", 2)
    for index in (1, 1, 0):
        request = Context(id=ids[index], group="group", group_index=index)
        backend.on_chord_part_return(request, SUCCESS, index)
    assert bodies == [expected]


@pytest.mark.parametrize("is_claim_visible", [True, False])
def test_a_member_that_claims_a_finished_chord_calls_no_body(url, monkeypatch, is_claim_visible):
    backend, bodies = make(url).backend, []
    body = SimpleNamespace(delay=bodies.append)
    monkeypatch.setattr("raftq.celery.chords.signature", lambda *_, **__: body)

    def finish(chord, index):
        chord.finish_member(Context(id="ab"[index], group_index=index), SUCCESS, index)

    class DelayedChord(Chord):
        def _set(self, part, value, if_absent=False):
            if part == "caller":
                finish(Chord(backend, "group"), 0)
                if not is_claim_visible:  # It has been in the history for over two minutes.
                    backend.cluster.client.delete_values(self._key(part))
            return super()._set(part, value, if_absent)

    backend.set_chord_size("group", 2)
    finish(Chord(backend, "group"), 0)
    finish(DelayedChord(backend, "group"), 1)
    assert bodies == [[0, 1]]


@pytest.mark.parametrize(
    "call",
    [
        lambda app: app.AsyncResult("a").state,
        lambda app: app.AsyncResult("a").get(),
        lambda app: app.AsyncResult("a").forget(),
        lambda app: app.GroupResult("g", [app.AsyncResult("a")]).get(),
        lambda app: app.GroupResult("g", [app.AsyncResult("a")]).save(),
        lambda app: app.GroupResult.restore("g", app=app),
    ],
)
def test_calls_fail_soon_if_no_node_is_reachable(closed_url, call):
    with pytest.raises(UnavailableError, match="no node can be reached"):
        call(make(closed_url))


def test_retry_policy_limits_the_retries_of_a_write(closed_url, caplog):
    app = make(closed_url, {"retry_policy": {"max_retries": 2, "interval_max": 0.01}})
    with pytest.raises(UnavailableError):
        app.backend.mark_as_done("a", 1)
    assert len([each for each in caplog.records if each.name == Backend.__module__]) == 2


def test_always_retry_applies_to_reads_and_writes(closed_url):
    app = make(closed_url, result_backend_always_retry=True, result_backend_max_retries=1)
    with pytest.raises(celery.exceptions.BackendGetMetaError):
        app.AsyncResult("a").ready()
    with pytest.raises(celery.exceptions.BackendStoreError):
        app.backend.mark_as_done("a", 1)


def test_get_with_a_timeout_waits_for_an_unreachable_cluster(closed_url):
    with pytest.raises(celery.exceptions.TimeoutError):
        make(closed_url).AsyncResult("a").get(timeout=0.2)


def test_any_get_runs_the_callbacks_of_finished_results_once(url):
    app, called = make(url), []
    with pytest.warns(UserWarning, match="then"):
        app.AsyncResult("a").then(lambda result: called.append(result.result))
    app.backend.mark_as_done("a", 1)
    app.backend.mark_as_done("b", 2)
    assert [app.AsyncResult("b").get(timeout=30) for _ in range(2)] == [2, 2]
    assert called == [1]


def test_joining_a_group_runs_its_callback_without_a_warning(url):
    app, called = make(url), []
    group = app.GroupResult("g", [app.AsyncResult("a"), app.AsyncResult("b")])
    group.then(lambda *_: called.append("g"))
    app.backend.mark_as_done("a", 1)
    app.backend.mark_as_done("b", 2)
    assert (group.get(timeout=30), called) == ([1, 2], ["g"])


def test_callbacks_run_in_the_background_under_gevent(url):
    program = """
from gevent import monkey; monkey.patch_all()
import celery, queue, sys
app, called = celery.Celery(backend=sys.argv[1]), queue.Queue()
for name in "ab":
    app.AsyncResult(name).then(lambda result: called.put(result.result))
    app.backend.mark_as_done(name, name)
    assert called.get(timeout=60) == name
"""
    run(program, url)


def test_backend_that_was_used_before_a_fork_works_in_both_processes(url):
    program = """
import celery, os, sys
app, called = celery.Celery(backend=sys.argv[1]), []
app.backend.mark_as_done("before", 1)
result = app.AsyncResult("child")
app.AsyncResult("child").then(called.append)
if not os.fork():
    app.backend.mark_as_done("child", app.AsyncResult("before").get(timeout=60) + 1)
    sys.exit(result.get(timeout=60) != 2 or bool(called))
assert os.wait()[1] == 0
assert result.get(timeout=60) == 2 and len(called) == 1
"""
    run(program, url)


def test_parents_client_does_not_run_in_a_child_under_gevent(url):
    program = """
from gevent import monkey; monkey.patch_all()
import celery, os, sys
app, ran = celery.Celery(backend=sys.argv[1]), []
app.backend.mark_as_done("before", 1)
loop = app.backend.cluster.client._thread.loop
loop.call_soon_threadsafe(ran.append, "the parent's callback")
if not os.fork():
    sys.exit(app.AsyncResult("before").get(timeout=60) != 1 or bool(ran))
assert os.wait()[1] == 0
assert app.AsyncResult("before").get(timeout=60) == 1 and ran
"""
    run(program, url)
