"""The worker that `raftq dev MODULE:APP` runs next to its cluster.

Run as a program, this module checks that an App would connect to that cluster. The check has its
own process, because importing an App can start threads and replace signal handlers. With `--debug`
that process then becomes the worker, so that an App which waits for a debugger is imported once.
"""

import os
import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec
from typing import Final

import typer

from raftq.cli import output
from raftq.client.transport.credentials import TLS_CA_VARIABLE, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE
from raftq.client.transport.endpoints import parse_addresses
from raftq.client.transport.urls import parse_url
from raftq.common.addresses import address_text
from raftq.common.interpreter import module_command
from raftq.local_cluster import interrupts_held
from raftq.protocol.errors import RaftqError

_CREDENTIALS: Final = (TLS_CA_VARIABLE, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE)
_LOCAL_HOSTS: Final = ("127.0.0.1", "localhost")
_SIGNAL_INTERVAL_SECONDS: Final = 0.1


class DevWorker:
    """A `raftq worker` for the App `target`, on the local cluster at `addresses`.

    With `keeps_stdout_free`, whatever the App prints goes to stderr.
    """

    def __init__(
        self, target: str, addresses: str, keeps_stdout_free: bool, is_debugged: bool = False
    ) -> None:
        self.target: Final = target
        self.is_debugged: Final = is_debugged
        self.reloads: Final = not is_debugged and find_spec("watchfiles") is not None
        # The shell may be set up for another cluster, whose credentials do not apply here.
        inherited = {name: value for name, value in os.environ.items() if name not in _CREDENTIALS}
        self._environment = inherited | {"RAFTQ_ADDRESSES": addresses}
        self._stdout = sys.stderr if keeps_stdout_free else None
        self._process: subprocess.Popen[bytes] | None = None

    def check(self) -> None:
        """Exit with an error if the App cannot be imported or belongs to another cluster."""
        if self.is_debugged:  # The worker checks its App itself.
            return
        command = [*module_command(__name__, safe_path=True), self.target]
        if subprocess.run(command, env=self._environment, stdout=subprocess.DEVNULL).returncode:
            raise typer.Exit(output.EXIT_USAGE)

    def start(self) -> None:
        command = [*module_command("raftq", safe_path=True), "worker", self.target, "--log-runs"]
        if self.is_debugged:
            command = [*module_command(__name__, safe_path=True), self.target, "--debug"]
        with interrupts_held():
            self._process = subprocess.Popen(
                [*command, "--reload"] if self.reloads else command,
                stdin=None if self.is_debugged else subprocess.DEVNULL,
                stdout=self._stdout,
                env=self._environment,
                start_new_session=True,  # Ctrl-C reaches only the parent, which stops the worker.
            )

    def poll(self) -> None:
        """Report once that the worker has exited. The cluster keeps running, with its tasks."""
        if self._process is not None and (status := self._process.poll()) is not None:
            self._process = None
            flag = " --debug" if self.is_debugged else ""
            advice = f"start another with `raftq worker {self.target}{flag}`"
            output.notify(f"the worker exited with status {status}; {advice}")

    def stop(self) -> None:
        """Let running tasks finish. The worker itself enforces its drain timeout."""
        if self._process is not None:
            self._process.terminate()
            self._process.wait()

    def kill(self) -> None:
        """Repeat SIGTERM until the worker kills its processes, which SIGKILL would orphan."""
        while self._process is not None and self._process.poll() is None:
            self._process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_SIGNAL_INTERVAL_SECONDS)


def _problem(target: str, local_addresses: str) -> str | None:
    """Return why the App cannot be served on the local cluster, or None if it can."""
    from raftq.app.application.loading import load_app

    try:
        addresses = parse_url(load_app(target).addresses or local_addresses).addresses()
    except RaftqError as error:
        return error.message
    ports = {port for _, port in parse_addresses(local_addresses)}
    is_local = all(host in _LOCAL_HOSTS for host, _ in addresses)
    if is_local and any(port in ports for _, port in addresses):
        return None
    return (
        f"{target} connects to {address_text(addresses[0])}, not to the cluster of `raftq dev`; "
        f"write App() without addresses, or serve that cluster with `raftq worker {target}`"
    )


def _debug(target: str) -> int:
    from raftq.worker.loop.settings import WorkerSettings
    from raftq.worker.supervision.debugging import run_for_debugger

    return run_for_debugger(WorkerSettings(target, concurrency=1, log_runs=True))


if __name__ == "__main__":
    problem = _problem(sys.argv[1], os.environ["RAFTQ_ADDRESSES"])
    if problem is not None:
        output.notify(f"raftq: {problem}")
    elif "--debug" in sys.argv[2:]:
        sys.exit(_debug(sys.argv[1]))
    os._exit(problem is not None)  # A thread that the App has started must not delay the exit.
