"""A simulated host with one client program, which can be paused, killed and restarted."""

import asyncio
from collections.abc import Callable

from raftq.selftest.history import History
from raftq.selftest.simulation.environment.event_loop import SimClock, SimProcess, new_process
from raftq.selftest.simulation.environment.network import HostNetwork, SimNetwork
from raftq.selftest.workload import ClientContext, Program, RecordingClient


class ClientMachine:
    def __init__(
        self,
        network: SimNetwork,
        history: History,
        name: str,
        addresses: list[str],
        call_timeout: float,
        *,
        program: Program,
        on_bug: Callable[[str, str], None],
    ) -> None:
        self.network = network
        self.history = history
        self.name = name
        self.addresses = addresses
        """The addresses that the program gets at its next start."""
        self.program = program
        self.call_timeout = call_timeout
        self.on_bug = on_bug
        self.process: SimProcess | None = None
        self.is_stopping = False
        self.is_finished = False

        self._world = network.world
        self._clock = SimClock(self._world, name, drift=0.01)
        self._lives = 0

    def start(self) -> None:
        self.is_stopping = self.is_finished = False
        self._lives += 1
        name = f"{self.name}.{self._lives}"
        process = new_process(self._world, name, self._clock, HostNetwork(self.network, self.name))
        process.on_error = lambda text: self.on_bug(name, text)
        self.process = process
        self.network.hosts_up.add(self.name)
        process.call_soon(self._launch, process)

    def _launch(self, process: SimProcess) -> None:
        rng = self._world.rng(process.name)
        client = RecordingClient(
            self.history,
            self.addresses,
            timeout=self.call_timeout,
            name=process.name,
            random=rng,
            wall_ms=self._clock.wall_ms,
        )
        context = ClientContext(client, rng, process.name, lambda: self.is_stopping)
        task = process.create_task(context.run(self.program), name=process.name)
        task.add_done_callback(lambda done: self._on_end(process, done))

    def _on_end(self, process: SimProcess, task: asyncio.Task[None]) -> None:
        self.is_finished = True
        if not task.cancelled() and (error := task.exception()) is not None:
            self.on_bug(process.name, f"the client failed: {type(error).__name__}: {error}")

    def pause(self) -> None:
        if self.process is not None:
            self.process.pause()

    def resume(self) -> None:
        if self.process is not None:
            self.process.resume()

    def kill(self) -> None:
        if self.process is not None and self.process.is_alive:
            self._world.note(f"{self.process.name} killed")
            self.process.kill()
            self.network.process_died(self.process, sends_fin=True)

    def restart(self) -> None:
        self.kill()
        self.start()
