"""With `--debug`, a task can be paused for longer than its lease and its time limit."""

import json
import signal
import socket
import sys
import termios
import time
from itertools import count

import pytest
from tests.integration.worker.runtime import faulty_app as tasks
from tests.integration.worker.runtime.faulty_app import TARGET
from tests.support.fork_server import Program
from tests.support.ports import free_base_port
from tests.support.processes import kill_tree
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.shells import Terminal

from raftq import Client, TaskFailed

pytestmark = pytest.mark.fresh_processes
PAUSING = [tasks.pause_in_thread, tasks.pause_on_loop, tasks.pause_in_process]
LEASE = "3s"
PAUSE_SECONDS = 4.0


@pytest.fixture
def terminal(worker, monkeypatch):
    monkeypatch.chdir(worker.directory)
    arguments = "worker", TARGET, "--debug", "--lease", LEASE
    with Terminal(*arguments, RAFTQ_ADDRESSES=worker.addresses) as made:
        yield made


def test_each_kind_of_task_prompts_in_turn_and_survives_a_pause(terminal):
    jobs = [task.enqueue(20 + n) for n, task in enumerate([*PAUSING, tasks.pause_in_step])]
    for number in range(20, 24):
        terminal.expect("(Pdb) ")
        time.sleep(PAUSE_SECONDS)
        terminal.type("p number * 1001\n")
        assert str(number * 1001) in terminal.expect("(Pdb) ")
        terminal.type("continue\n")
    assert tasks.app.gather(jobs, "30s") == [(number, 1) for number in range(20, 24)]
    terminal.interrupt()
    assert terminal.wait() == 0 and "loop_blocked" not in terminal.output


def test_two_interrupts_at_a_prompt_requeue_the_task_and_restore_the_terminal(terminal):
    job = tasks.pause_in_thread.enqueue(1)
    terminal.expect("(Pdb) ")
    terminal.interrupt()
    terminal.expect("worker_stops")
    terminal.interrupt()
    assert terminal.wait() == 0 and "Fatal" not in terminal.output
    assert (job.status().state, job.status().crashes) == ("ready", 0)
    assert termios.tcgetattr(terminal._primary)[3] & termios.ECHO


def test_dev_passes_its_terminal_to_the_worker(worker, monkeypatch):
    monkeypatch.chdir(worker.directory)
    port = free_base_port(1)
    with Terminal("dev", TARGET, "--debug", "--nodes", "1", "--base-port", str(port)) as terminal:
        try:
            terminal.expect("worker_ready", 60)
            with Client(f"127.0.0.1:{port + 1}") as dev:
                task = dev.enqueue("default", tasks.pause_on_loop.payload((7,), {}, {}, None))
                terminal.expect("(Pdb) ")
                terminal.type("p number * 1001\ncontinue\n")
                terminal.expect("7007")
                wait_until(lambda: dev.task(task.id).state == "done")
            terminal.interrupt()
            assert terminal.wait() == 0
        finally:
            kill_tree(terminal.process)


class DebugClient:
    """The part of the Debug Adapter Protocol with which an editor pauses and resumes a program."""

    def __init__(self, connection):
        self._stream = connection.makefile("rwb")
        self._numbers = count(1)

    def send(self, command, **arguments):
        request = {"seq": next(self._numbers), "type": "request", "command": command}
        body = json.dumps(request | {"arguments": arguments}).encode()
        self._stream.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        self._stream.flush()

    def expect(self, event):
        while True:
            length = int(self._stream.readline().split()[1])
            self._stream.readline()
            if (message := json.loads(self._stream.read(length))).get("event") == event:
                return message.get("body")

    def close(self):
        self._stream.close()


@pytest.mark.parametrize("task", PAUSING[:2], ids=lambda task: task.name)
def test_lease_survives_while_debugpy_suspends_the_threads(worker, task, capfd):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        debugpy = ["-m", "debugpy", "--connect", f"127.0.0.1:{server.getsockname()[1]}"]
        command = ["-m", "raftq", "worker", TARGET, "--debug", "--lease", LEASE]
        worker.process = Program(
            [sys.executable, *debugpy, "--wait-for-client", *command],
            cwd=worker.directory,
            env=ENVIRONMENT | {"RAFTQ_ADDRESSES": worker.addresses},
        )
        connection, _ = server.accept()
    with connection:
        connection.settimeout(60)
        editor = DebugClient(connection)
        editor.send("initialize", adapterID="test")
        editor.send("attach")
        editor.send("configurationDone")
        job = task.enqueue(5)
        thread_id = editor.expect("stopped")["threadId"]
        time.sleep(2 * PAUSE_SECONDS)
        editor.send("continue", threadId=thread_id)
        assert job.result("30s") == (5, 1)
        worker.send(signal.SIGTERM)
        assert worker.wait() == 0
        editor.close()
    assert "lease_keeper_exited" not in capfd.readouterr().err


def test_without_the_flag_breakpoint_names_it(worker):
    worker.start(TARGET)
    for task in PAUSING:
        with pytest.raises(TaskFailed, match="--debug"):
            task.options(timeout="1m").enqueue(1).result("60s")


@pytest.mark.parametrize(
    "environment",
    [{"PYTHONBREAKPOINT": "0"}, {"LATE_PYTHONBREAKPOINT": "1"}, {"OWN_BREAKPOINT_HOOK": "1"}],
    ids=str,
)
def test_breakpoint_hook_of_the_user_is_kept(worker, environment):
    worker.environment = environment
    worker.start(TARGET)
    jobs = [task.options(timeout="1m").enqueue(1) for task in PAUSING]
    assert tasks.app.gather(jobs, "60s") == [(1, 1)] * 3
    assert len(worker.marks("own-hook")) == (3 if "OWN_BREAKPOINT_HOOK" in environment else 0)
