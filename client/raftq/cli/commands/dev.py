"""`raftq dev`: a local cluster in one command."""

import signal
import tempfile
import time
from pathlib import Path
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.dev_worker import DevWorker
from raftq.cli.inputs.options import Debug
from raftq.client import AsyncClient
from raftq.common.paths import expand_home
from raftq.local_cluster import (
    SIGNALS,
    LocalCluster,
    NodeProcess,
    raise_keyboard_interrupts,
    taken_port,
)

_RESTART_DELAY_SECONDS: Final = 2.0
"""Long enough for the other nodes to elect a new leader first."""
_STARTS_MAX: Final = 3
_BASE_PORT_MAX: Final = 65_500
_PORTS_PER_GROUP: Final = 100
_JOIN_SECONDS: Final = 30.0
_CLOSED_STATES: Final = ("draining", "retired")


def dev(
    nodes: Annotated[int, typer.Option(description="Number of nodes: 1, 3 or 5.")] = 3,
    base_port: Annotated[
        int,
        typer.Option(
            ge=1,
            le=_BASE_PORT_MAX,
            description="Native ports start at this +1, HTTP ports at +11, peer ports at +21.",
        ),
    ] = 7600,
    data_dir: Annotated[
        Path | None,
        typer.Option(description="Keep the data here. Defaults to a temporary directory."),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", description="Print the addresses as JSON.")
    ] = False,
    groups: Annotated[
        int,
        typer.Option(
            ge=1, le=8, description="Number of Raft groups. Each one's ports are 100 higher."
        ),
    ] = 1,
    app: Annotated[
        str | None,
        typer.Argument(description="Also run a worker for this App, such as mail:app for mail.py."),
    ] = None,
    debug: Debug = False,
) -> None:
    """Start a local cluster, and optionally a worker, and run them until Ctrl-C.

    The worker restarts when a Python file changes, if the extra `reload` is installed.
    A node that is killed is restarted after two seconds, so you can try out a failover.
    """
    if nodes not in (1, 3, 5):
        output.abort(f"--nodes is {nodes}; expected 1, 3 or 5")
    if debug and app is None:
        output.abort("--debug needs an App", "use `raftq dev mail:app --debug`")
    raise_keyboard_interrupts()
    with tempfile.TemporaryDirectory(prefix="raftq-dev-") as temporary:
        directory = expand_home(data_dir or temporary)
        while (directory / f"group{groups}").is_dir():  # An earlier run has added this group.
            groups += 1
        if base_port + _PORTS_PER_GROUP * (groups - 1) > _BASE_PORT_MAX:
            output.abort(f"--base-port is too high for {groups} groups")
        clusters = [LocalCluster(directory, nodes, base_port)]
        for number in range(1, groups):
            group_port = base_port + _PORTS_PER_GROUP * number
            clusters.append(LocalCluster(directory / f"group{number}", nodes, group_port))
        for port in filter(None, map(taken_port, clusters)):
            output.abort(
                f"port {port} is taken; choose others with --base-port", code=output.EXIT_FAILED
            )
        worker = None if app is None else DevWorker(app, clusters[0].addresses, as_json, debug)
        try:
            for cluster in clusters:
                cluster.start()
            if groups > 1:
                output.run(lambda: _join(clusters))
            if worker is not None:
                worker.check()
            _print_instructions(clusters, worker, as_json)
            if worker is not None:
                worker.start()
            _watch(clusters, worker)
        except KeyboardInterrupt:
            output.notify("stopping; a second Ctrl-C kills the nodes")
        except typer.Exit:  # It is a RuntimeError, but its message has been printed.
            raise
        except RuntimeError as error:
            output.abort(str(error), code=output.EXIT_FAILED)
        finally:
            _stop(clusters, worker)


async def _join(clusters: list[LocalCluster]) -> None:
    """Add the extra groups, except those that the user has drained or retired in an earlier run."""

    async with AsyncClient(clusters[0].addresses, timeout=_JOIN_SECONDS) as client:
        closed = [x.number for x in (await client.groups()).groups if x.state in _CLOSED_STATES]
        for number, cluster in enumerate(clusters[1:], 1):
            if number not in closed:
                await client.add_group(cluster.addresses)


def _stop(clusters: list[LocalCluster], worker: DevWorker | None) -> None:
    """Stop the worker and then the nodes, which it needs until then. A second interrupt kills."""
    try:
        if worker is not None:
            worker.stop()
        for cluster in clusters:
            cluster.stop()
    except KeyboardInterrupt:
        for number in SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        if worker is not None:
            worker.kill()
        for cluster in clusters:
            cluster.kill_all()


def _fields(cluster: LocalCluster) -> dict[str, object]:
    nodes = [
        {"id": node.id, "native": node.native, "http": node.http, "log": str(node.log)}
        for node in cluster.nodes
    ]
    return {"addresses": cluster.addresses, "leader": cluster.wait_leader().id, "nodes": nodes}


def _print_instructions(
    clusters: list[LocalCluster], worker: DevWorker | None, as_json: bool
) -> None:
    cluster = clusters[0]
    if as_json:
        groups = [{"group": number, **_fields(group)} for number, group in enumerate(clusters)]
        output.print_json(_fields(cluster) | ({"groups": groups} if clusters[1:] else {}))
        return
    leader = cluster.wait_leader()
    http = cluster.nodes[0].http
    print(f"{len(cluster.nodes)} nodes are running, {leader.id} leads. Ctrl-C stops them.\n")
    for number, group in enumerate(clusters):
        if number:
            print(f"\nGroup {number} shares the queues of `App(spread=[...])`:\n")
        for node in group.nodes:
            addresses = f"native {node.native}  http http://{node.http}"
            print(f"  {node.id}  pid {node.pid}  {addresses}  log {node.log}")
    print(
        f"""
Dashboard: http://{http}/
Try a failover (the node is restarted): kill -9 {leader.pid}

Connect from another shell:

  export RAFTQ_ADDRESSES={cluster.addresses}
  raftq cluster status

{_examples(http) if worker is None else _worker_summary(worker)}
""",
        flush=True,
    )


def _worker_summary(worker: DevWorker) -> str:
    if worker.is_debugged:
        return f"A worker runs {worker.target}, and stops at breakpoints. It does not reload."
    if worker.reloads:
        return f"A worker runs {worker.target}, and restarts when a Python file changes."
    return (
        f"A worker runs {worker.target}. To restart it on changes, install the package watchfiles."
    )


def _examples(http: str) -> str:
    return f"""With an App, such as mail.py in the README:

  raftq worker mail:app
  raftq call send a@example.org --app mail:app --wait 10s

Without one:

  raftq enqueue notes "hello"
  raftq lease notes
  raftq ack TOKEN --result "done"
  curl -s -X POST http://{http}/v1/queues/notes/tasks -d '{{"tasks":[{{"payload":"hello"}}]}}'"""


class NodeRestarter:
    """Restarts a node that was killed, unless the node cannot start.

    A node that exits with an error status has logged a problem that a restart will not fix, so it
    stays down. So does a node that dies `_STARTS_MAX` times in a row before it answers a request.
    """

    def __init__(self, node: NodeProcess, group: int = 0) -> None:
        self._node = node
        self._name = f"{node.id} of group {group}" if group else node.id
        self._restart_at: float | None = None
        self._unconfirmed_starts = 0
        self._has_given_up = False

    def poll(self, now: float) -> None:
        node = self._node
        if self._has_given_up:
            return
        if node.is_running:
            if self._unconfirmed_starts and node.get("/readyz") is not None:
                self._unconfirmed_starts = 0
        elif self._restart_at is None:
            self._on_exit(now)
        elif now >= self._restart_at:
            self._restart_at = None
            self._unconfirmed_starts += 1
            node.start()
            output.notify(f"{self._name} restarted, pid {node.pid}")

    def _on_exit(self, now: float) -> None:
        node = self._node
        status = node.stop()  # This also kills a snapshot writer that the node left behind.
        how = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
        if status > 0 or self._unconfirmed_starts >= _STARTS_MAX:
            self._has_given_up = True
            output.notify(f"{self._name} {how} and will not be restarted; see {node.log}")
        else:
            self._restart_at = now + _RESTART_DELAY_SECONDS
            output.notify(f"{self._name} {how}; restarting it in {_RESTART_DELAY_SECONDS:g}s")


def _watch(clusters: list[LocalCluster], worker: DevWorker | None) -> None:
    """Restart killed nodes until Ctrl-C."""
    restarters = [
        NodeRestarter(node, n) for n, group in enumerate(clusters) for node in group.nodes
    ]
    while True:
        time.sleep(0.2)
        for restarter in restarters:
            restarter.poll(time.monotonic())
        if worker is not None:
            worker.poll()
