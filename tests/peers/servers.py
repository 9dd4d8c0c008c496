"""The peers' servers on loopback, as installed but for ports, folders and membership."""

import os
import shutil
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress

from raftq.cli.local_cluster import free_ports


class NotStarted(Exception):
    """A peer cannot take part; the text says why."""


@contextmanager
def process(folder, name, *arguments, **environment):
    program = shutil.which(name, path=f"/usr/lib/rabbitmq/bin:{os.environ['PATH']}:/usr/sbin")
    if program is None:
        raise NotStarted(f"{name} is not installed")
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "log").open("ab") as log:
        started = subprocess.Popen(
            [program, *map(str, arguments)],
            env=os.environ | {key: str(value) for key, value in environment.items()},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield started
    finally:
        started.terminate()
        with suppress(subprocess.TimeoutExpired):
            started.wait(5)
        with suppress(ProcessLookupError):
            os.killpg(started.pid, signal.SIGKILL)
        started.wait()


def _wait_for(port, started, folder):
    ends_at = time.monotonic() + 90
    while started.poll() is None and time.monotonic() < ends_at:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    raise NotStarted((folder / "log").read_text().replace(f"{folder}/", "")[-200:].strip())


@contextmanager
def redis(folder, *options):
    (port,) = free_ports(1)
    with process(
        folder, "redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", folder, *options
    ) as started:
        _wait_for(port, started, folder)
        yield f"redis://127.0.0.1:{port}"


@contextmanager
def nats(folder, *, fsync):
    ports = free_ports(6)
    routes = ",".join(f'"nats://127.0.0.1:{port}"' for port in ports[3:])
    with ExitStack() as stack:
        for number in range(3):
            own = folder / str(number)
            own.mkdir(parents=True)
            (own / "conf").write_text(
                f'server_name: n{number}\nlisten: "127.0.0.1:{ports[number]}"\n'
                f'jetstream {{ store_dir: "{own}"\n{"sync_interval: always" * fsync} }}\n'
                f'cluster {{ name: c, listen: "127.0.0.1:{ports[3 + number]}"\n'
                f"routes: [{routes}] }}\n"
            )
            started = stack.enter_context(process(own, "nats-server", "-c", own / "conf"))
            _wait_for(ports[number], started, own)
        yield ",".join(f"nats://127.0.0.1:{port}" for port in ports[:3])


@contextmanager
def rabbitmq(folder):
    """Three nodes. Classic queues, the frameworks' default, live on the first alone."""
    mapper, *ports = free_ports(7)
    with ExitStack() as stack:
        stack.enter_context(process(folder, "epmd", "-port", mapper, "-address", "127.0.0.1"))
        for number in range(3):
            own = folder / str(number)
            own.mkdir()
            (own / "rabbitmq.conf").write_text(
                f"listeners.tcp.1 = 127.0.0.1:{ports[number]}\n"
                "distribution.listener.interface = 127.0.0.1\n"
                "cluster_formation.peer_discovery_backend = classic_config\n"
                "cluster_formation.classic_config.nodes.1 = r0@localhost\n"
                + f"cluster_formation.classic_config.nodes.2 = r{number}@localhost\n"
                * bool(number)
            )
            node = process(
                own,
                "rabbitmq-server",
                HOME=folder,
                ERL_EPMD_PORT=mapper,
                RABBITMQ_NODENAME=f"r{number}@localhost",
                RABBITMQ_DIST_PORT=ports[3 + number],
                RABBITMQ_CONFIG_FILE=own / "rabbitmq.conf",
                RABBITMQ_MNESIA_BASE=own,
                RABBITMQ_LOG_BASE=own,
                RABBITMQ_ENABLED_PLUGINS_FILE=own / "plugins",
            )
            _wait_for(ports[number], stack.enter_context(node), own)
        yield f"amqp://guest:guest@127.0.0.1:{ports[0]}"
