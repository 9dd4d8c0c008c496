"""Starts and controls client processes."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import msgspec

from raftq.common.interpreter import module_command
from raftq.selftest.chaos.harness.client import TOKEN_VARIABLE
from raftq.selftest.chaos.harness.security import Secrets
from raftq.selftest.workload import Load


class ClientProcess:
    """A running process of `harness.client`. `prefix` is the command that enters its namespace."""

    def __init__(
        self,
        name: str,
        directory: Path,
        programs: str,
        load: Load,
        addresses: str,
        prefix: list[str],
        seed: str,
        secrets: Secrets | None,
    ) -> None:
        self.name = name
        self.history = directory / f"{name}.history"
        options = {
            "name": name,
            "addresses": addresses,
            "history": str(self.history),
            "seed": seed,
            "load": msgspec.json.encode(load).decode(),
            "programs": programs,
        }
        environment = {k: v for k, v in os.environ.items() if not k.startswith("RAFTQ_")}
        if secrets is not None:
            options["tls-ca"] = str(secrets.ca)
            environment[TOKEN_VARIABLE] = secrets.token
        command = [*prefix, *module_command("raftq.selftest.chaos.harness.client")]
        for option, value in options.items():
            command += [f"--{option}", value]
        self.log = directory / f"{name}.log"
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
    def is_running(self) -> bool:
        return self._process.poll() is None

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
        if self.is_running:
            os.kill(self._process.pid, signal.SIGCONT)

    def wait(self, seconds: float) -> bool:
        try:
            self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return False
        return True

    def close(self) -> None:
        if self.is_running:
            self.kill()
        if self._process.stdin is not None:
            with suppress(BrokenPipeError):
                self._process.stdin.close()
