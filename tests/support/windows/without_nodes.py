"""What Windows can do without a node. These tests run on Windows, or in its imitation."""

import asyncio
import socket
from importlib import import_module

import pytest
from tests.support.windows import shop
from tests.support.windows.commands import python, raftq

from raftq import App, Client, TaskFailed, UnavailableError
from raftq.cli.dispatch import _COMMANDS, _NOT_ON_WINDOWS
from raftq.client import AsyncClient
from raftq.client.arguments.user_warnings import warn_caller
from raftq.codecs import Encrypt, Offload
from raftq.testing import LocalCluster
from raftq.worker import InProcessWorker, run_worker

PUBLIC_PACKAGES = ("app", "client", "codecs", "django", "sqlalchemy", "testing", "worker")
ADVICE = "WSL or Docker"


@pytest.fixture
def raftq_app_path():
    return shop.app


@pytest.mark.parametrize("package", ["raftq", *(f"raftq.{name}" for name in PUBLIC_PACKAGES)])
def test_every_public_name_can_be_imported(package):
    setup = "from django.conf import settings; settings.configure()"
    python("-c", f"{setup}; from {package} import *")


def test_every_kind_of_task_runs_in_testing_mode(raftq_app):
    raftq_app.crash_after_every_step()
    jobs = [shop.add.enqueue(1, 2), shop.greet.enqueue("Ada"), shop.square.enqueue(3)]
    jobs += [shop.measure.enqueue("four"), order := shop.checkout.enqueue(-7)]
    order.signal("paid", "by card")
    raftq_app.run_pending()
    raftq_app.advance("1s")
    raftq_app.run_pending()
    assert shop.app.gather(jobs) == [3, "→ Ada", 9, 4, "by card"]
    assert order.latest("total", int) == 7


def test_async_tests_use_testing_mode(raftq_app):
    async def greet():
        job = await shop.greet.aenqueue("Ada")
        await raftq_app.arun_pending()
        return await job.aresult()

    assert asyncio.run(greet()) == "→ Ada"


@pytest.mark.parametrize("task", [shop.hang, shop.hang_in_step])
def test_time_limits_interrupt_in_realistic_mode(task):
    with shop.app.testing(realistic=True) as testing:
        job = task.enqueue()
        testing.run_pending(fail_fast=False)
        with pytest.raises(TaskFailed, match=r"TimeLimitExceeded|StepTimeout"):
            job.result()


def test_schedules_know_time_zones():
    with shop.app.testing(realistic=True) as testing:
        testing.advance("366d")
        assert testing.enqueued(shop.clean_up)


def test_saved_records_are_replayed(raftq_app, tmp_path):
    job = shop.checkout.enqueue(7)
    job.signal("paid", "→")
    raftq_app.run_pending()
    job.save_records(tmp_path / "order.json")
    shop.app.replay(tmp_path / "order.json")


def test_a_warning_points_to_the_caller():
    with pytest.warns(UserWarning, match="example") as warnings:
        warn_caller("example")
    assert warnings[0].filename == __file__


def test_encrypted_values_are_read_back():
    app = App(codecs=[Encrypt([Encrypt.new_key()])])
    length = app.task(name="length")(lambda text: len(text))
    with app.testing() as testing:
        job = length.enqueue("four")
        testing.run_pending()
        assert job.result() == 4


def test_values_are_offloaded_to_a_directory(tmp_path):
    store = Offload(str(tmp_path))._store
    store.put("task/value", b"a\nb")
    assert store.get("task/value") == b"a\nb"


@pytest.fixture
def closed_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def test_a_url_file_is_read_and_a_closed_port_is_explained(tmp_path, closed_port):
    file = tmp_path / "host.url"
    file.write_text(f"raftq://127.0.0.1:{closed_port}\r\n", encoding="utf-16", newline="")

    async def enqueue():
        async with AsyncClient(str(file), timeout=3) as client:
            await client.enqueue("mail", b"")

    # Windows itself retries a refused connection for about two seconds.
    explained = rf"{closed_port} \((Connection refused|no answer)\)"
    with pytest.raises(UnavailableError, match=explained):
        asyncio.run(enqueue())
    with Client(str(file), timeout=3) as client, pytest.raises(UnavailableError, match=explained):
        client.enqueue("mail", b"")


def test_a_clock_that_is_frozen_before_the_import_does_not_stop_timeouts():
    frozen = "import time; time.monotonic = lambda: 0.0"
    python("-c", f"{frozen}; from raftq.client.transport.clock import *; assert monotonic() > 0")


@pytest.mark.parametrize("command", sorted(_COMMANDS.keys() - _NOT_ON_WINDOWS))
def test_the_commands_of_clients_load(command):
    import_module(f"raftq.cli.{_COMMANDS[command].partition(':')[0]}")


@pytest.mark.parametrize("command", sorted(_NOT_ON_WINDOWS))
def test_the_other_commands_exit_with_one_sentence(command):
    [sentence] = raftq(command, "--help", code=1).splitlines()
    assert f"`raftq {command}`" in sentence and ADVICE in sentence


@pytest.mark.parametrize(
    "program", [("raftq.node.main",), ("tests.support.windows.manage", "raftq_worker")]
)
def test_nodes_and_djangos_worker_exit_with_one_sentence(program):
    [sentence] = python("-m", *program, code=1).splitlines()
    assert ADVICE in sentence


def test_functions_that_start_nodes_or_workers_raise(tmp_path, closed_port, request):
    with pytest.raises(NotImplementedError, match=ADVICE):
        LocalCluster(tmp_path)
    with pytest.raises(NotImplementedError, match=ADVICE):
        InProcessWorker(shop.app)
    with pytest.raises(NotImplementedError, match=ADVICE):
        request.getfixturevalue("raftq_cluster")
    with pytest.raises(NotImplementedError, match=ADVICE):
        asyncio.run(run_worker(f"127.0.0.1:{closed_port}", "mail", print))
