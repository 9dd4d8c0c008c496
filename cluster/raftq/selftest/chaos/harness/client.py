"""Processes that run the simulator's client programs on a real network.

A line on stdin stops the programs gracefully, and end of file exits immediately.
"""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from random import Random

import msgspec

from raftq.client.transport.credentials import TOKEN_VARIABLE
from raftq.common.interpreter import module_command
from raftq.selftest.chaos.harness.nodes import Secrets
from raftq.selftest.history import WrittenHistory
from raftq.selftest.workload import ClientContext, Load, RecordingClient, programs_for


class ClientSpec(msgspec.Struct, frozen=True):
    """The argument of the process. `programs` are names that are separated by commas."""

    name: str
    programs: str
    addresses: str
    history: str
    seed: str
    load: Load
    tls_ca: str | None


async def _run(spec: ClientSpec) -> None:
    load = spec.load
    history = WrittenHistory(Path(spec.history))
    programs = programs_for(load)
    is_stopping = False

    def on_stdin() -> None:
        nonlocal is_stopping
        if not sys.stdin.buffer.readline():
            sys.exit(1)  # The parent process has exited.
        is_stopping = True

    asyncio.get_running_loop().add_reader(sys.stdin, on_stdin)
    async with asyncio.TaskGroup() as running:
        for number, kind in enumerate(spec.programs.split(","), 1):
            name = f"{spec.name}.{kind}{number}"
            rng = Random(f"{spec.seed}/{name}")
            client = RecordingClient(
                history,
                spec.addresses,
                timeout=load.call_timeout,
                name=name,
                token=os.environ.get(TOKEN_VARIABLE),
                tls_ca=spec.tls_ca,
                random=rng,
            )
            context = ClientContext(client, rng, name, lambda: is_stopping)
            running.create_task(context.run(programs[kind]))


class ClientProcess:
    """A running process of this module. `prefix` is the command that enters its namespace."""

    def __init__(self, spec: ClientSpec, prefix: list[str], secrets: Secrets | None) -> None:
        self.name = spec.name
        self.history = Path(spec.history)
        self.log = self.history.with_suffix(".log")
        environment = {k: v for k, v in os.environ.items() if not k.startswith("RAFTQ_")}
        if secrets is not None:
            # The API token is passed in the environment because arguments are visible to all users.
            environment[TOKEN_VARIABLE] = secrets.token
        argument = msgspec.json.encode(spec).decode()
        command = [*prefix, *module_command(__name__), argument]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=environment,
                start_new_session=True,
            )
        self.was_killed = False

    @property
    def exit_code(self) -> int | None:
        return self._process.poll()

    @property
    def written_bytes(self) -> int:
        return self.history.stat().st_size if self.history.exists() else 0

    def ask_to_stop(self) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(b"stop\n")
            self._process.stdin.flush()

    def kill(self) -> None:
        self.was_killed = True
        self._process.kill()
        self._process.wait()

    def pause(self) -> None:
        os.kill(self._process.pid, signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def wait(self, seconds: float) -> bool:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)
        return self._process.returncode is not None

    def close(self) -> None:
        if self.exit_code is None:
            self.kill()
        self._process.communicate()  # This closes its input, and ignores a broken pipe.


if __name__ == "__main__":
    asyncio.run(_run(msgspec.json.decode(sys.argv[1], type=ClientSpec)))
