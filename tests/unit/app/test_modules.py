"""Tasks in several modules: their names, and how a worker discovers them."""

import sys
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from raftq.app.application.declarations import SharedTasks
from raftq.app.application.loading import AppNotFound, load_app
from raftq.app.errors import InvalidTask, UnknownTaskName
from raftq.app.serialization import envelope
from raftq.client import Conflict, NewTask
from raftq.worker import App, Task


def function(module: str, name: str = "send") -> Callable[[str], str]:
    """Return a function that belongs to `module` and reports that module."""

    def made(address: str) -> str:
        return f"{module} to {address}"

    made.__module__, made.__name__, made.__qualname__ = module, name, name
    return made


def run(app: App, payload: bytes) -> object:
    invocation = app.read(payload)
    return invocation.task.function(*invocation.args, **invocation.kwargs)


def written_before(name: str) -> bytes:
    """Return a payload as version 0.1.0 wrote it."""
    return envelope.pack(name, [b"\xa1a"], {}, envelope.Extras())


def payload(task: Task[..., Any]) -> bytes:
    return task.payload(("a",), {}, {})


def test_two_functions_of_one_name_in_two_modules_are_two_tasks() -> None:
    app = App()
    tasks = [app.task(function("mail")), app.task(function("sms"))]
    assert [run(app, payload(each)) for each in tasks] == ["mail to a", "sms to a"]
    assert list(app.tasks) == ["mail.send", "sms.send"] and len(app.tasks) == 2
    assert [app.tasks[name] for name in app.tasks] == tasks
    assert "send" not in app.tasks


def test_a_payload_without_a_module_resolves_to_the_only_task_of_that_name() -> None:
    app = App()
    app.task(function("mail"))
    assert run(app, written_before("send")) == "mail to a"
    app.task(function("sms"))
    with pytest.raises(UnknownTaskName, match=r"mail\.send, sms\.send .*@app\.task\(name='send'\)"):
        app.read(written_before("send"))


def test_a_payload_without_a_module_prefers_the_explicitly_named_task() -> None:
    app = App()
    app.task(function("mail"))
    given = app.task(name="send")(function("sms"))
    assert run(app, written_before("send")) == "sms to a"
    assert app.tasks["send"] is given and list(app.tasks) == ["mail.send", "send"]
    with pytest.raises(InvalidTask, match="two tasks are named 'send'"):
        app.task(name="send")(function("fax"))


def test_a_moved_function_still_receives_its_queued_tasks() -> None:
    before, after = App(), App()
    after.task(function("post.mail"))
    assert run(after, payload(before.task(function("mail")))) == "post.mail to a"


def test_a_script_writes_the_name_under_which_workers_import_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    script = type(sys)("__main__")
    script.__file__ = "/srv/shop.py"
    monkeypatch.setitem(sys.modules, "__main__", script)
    assert App().task(function("__main__")).module == "shop"
    del script.__file__
    assert App().task(function("__main__")).module is None


# ---------------------------------------------------------------- what a worker imports

FILES = {
    "site_app.py": "from raftq import App\napp = App()\n",
    "found_app.py": "from raftq import App\napp = App()\napp.autodiscover(['shop', 'blog'])\n",
    "extra.py": "from site_app import app\n@app.task\ndef more(): ...\n",
    "shop/__init__.py": "",
    "shop/tasks.py": "from raftq import shared_task\n@shared_task(queue='shop')\ndef buy(): ...\n",
    "blog/__init__.py": "",
    "bad/__init__.py": "",
    "bad/tasks.py": "1 / 0\n",
    "bad_app.py": "from raftq import App\napp = App()\napp.autodiscover(['bad'])\n",
}


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[None]:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("raftq.app.application.app.shared", fresh := SharedTasks())
    monkeypatch.setattr("raftq.app.application.declarations.shared_task", fresh.task)
    yield
    for name in [*sys.modules]:
        if name.partition(".")[0] in ("site_app", "found_app", "bad_app", "extra", "shop", "blog"):
            del sys.modules[name]


@pytest.mark.usefixtures("directory")
def test_modules_are_included_by_name() -> None:
    assert list(load_app("site_app:app,extra,shop.tasks").tasks) == ["more", "buy"]
    with pytest.raises(AppNotFound, match="no module 'extr'"):
        load_app("site_app:app,extr")


@pytest.mark.usefixtures("directory")
def test_packages_are_searched_for_their_tasks() -> None:
    app = load_app("found_app")
    assert list(app.tasks) == ["buy"]
    assert app.tasks["buy"].app is app
    with pytest.raises(AppNotFound, match="ZeroDivisionError"):
        load_app("bad_app")


@pytest.mark.usefixtures("directory")
def test_a_missing_package_is_attributed_to_autodiscover() -> None:
    load_app("site_app").autodiscover(["shpo"])
    with pytest.raises(AppNotFound, match=r"(?s)shpo.*autodiscover"):
        load_app("site_app")


def test_a_shared_task_needs_an_app_before_it_is_enqueued() -> None:
    shared = SharedTasks()
    task = shared.task(queue="shop")(function("shop"))
    with pytest.raises(Exception, match="none has been created; import the module"):
        task.enqueue("a")
    assert task("a") == "shop to a"


def test_a_shared_task_is_enqueued_through_the_app_of_the_program(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shared = SharedTasks()
    monkeypatch.setattr("raftq.app.application.app.shared", shared)
    app = App()
    task = shared.task(function("package"))
    with app.testing() as testing:
        job = task.enqueue("a")
        testing.run_pending()
        assert job.result() == "package to a"


def test_a_repeated_id_is_the_same_task_that_an_older_version_enqueued() -> None:
    app = App()
    task = app.task(function("mail"))
    id = uuid4()
    with app.testing() as testing:
        testing.client().enqueue_many("default", [NewTask(id.bytes, written_before("send"))])
        assert task.options(id=id).enqueue("a").created is False
        assert [job.created for job in app.enqueue_many([task.options(id=id).draft("a")])] == [
            False
        ]
        with pytest.raises(Conflict):
            task.options(id=id).enqueue("b")
