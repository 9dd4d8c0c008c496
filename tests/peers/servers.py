"""The peers' servers on loopback, with defaults except for ports, directories and membership."""

import socket
import time
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from tests.peers.processes import NotMeasured, process

from raftq.local_cluster import free_ports

# The data is discarded, so a graceful shutdown would only take time.
_server = partial(process, grace_seconds=0)


def _wait_for(port, started, directory):
    ends_at = time.monotonic() + 90
    while started.poll() is None and time.monotonic() < ends_at:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    raise NotMeasured((directory / "log").read_text().replace(f"{directory}/", "")[-200:].strip())


@contextmanager
def redis(directory, *options):
    (port,) = free_ports(1)
    with _server(
        directory,
        "redis-server",
        "--bind",
        "127.0.0.1",
        "--port",
        port,
        "--dir",
        directory,
        *options,
    ) as started:
        _wait_for(port, started, directory)
        yield f"redis://127.0.0.1:{port}"


@contextmanager
def nats(directory, *, fsync):
    ports = free_ports(6)
    routes = ",".join(f'"nats://127.0.0.1:{port}"' for port in ports[3:])
    with ExitStack() as stack:
        for number in range(3):
            own = directory / str(number)
            own.mkdir(parents=True)
            (own / "conf").write_text(
                f'server_name: n{number}\nlisten: "127.0.0.1:{ports[number]}"\n'
                f'jetstream {{ store_dir: "{own}"\n{"sync_interval: always" * fsync} }}\n'
                f'cluster {{ name: c, listen: "127.0.0.1:{ports[3 + number]}"\n'
                f"routes: [{routes}] }}\n"
            )
            started = stack.enter_context(_server(own, "nats-server", "-c", own / "conf"))
            _wait_for(ports[number], started, own)
        yield ",".join(f"nats://127.0.0.1:{port}" for port in ports[:3])


@contextmanager
def rabbitmq(directory, *, nodes):
    mapper, *ports = free_ports(7)
    with ExitStack() as stack:
        stack.enter_context(_server(directory, "epmd", "-port", mapper, "-address", "127.0.0.1"))
        for number in range(nodes):
            own = directory / str(number)
            own.mkdir()
            (own / "rabbitmq.conf").write_text(
                f"listeners.tcp.1 = 127.0.0.1:{ports[number]}\n"
                "distribution.listener.interface = 127.0.0.1\n"
                "cluster_formation.peer_discovery_backend = classic_config\n"
                "cluster_formation.classic_config.nodes.1 = r0@localhost\n"
                + f"cluster_formation.classic_config.nodes.2 = r{number}@localhost\n"
                * bool(number)
            )
            node = _server(
                own,
                "rabbitmq-server",
                HOME=directory,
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
