"""Mutations that keep dead connections, or close those that are alive."""

from raftq.client.transport.connection import Connection
from raftq.consensus.peers import keepalive, tcp_links
from raftq.selftest.patching import Inside, Patch, around, original, returning
from raftq.selftest.simulation.mutations.mutation import mutation
from raftq.server.native.connection import NativeConnection

_Link = original(tcp_links, "_Link")


@mutation(
    "silent-link",
    "a silent peer link is never replaced",
    "dead-follower-links",
    "dead-links",
    rule="dead-link-kept",
)
def _silent_link() -> list[Patch]:
    return [(keepalive.LinkActivity, "is_dead", property(lambda _: False))]


@mutation(
    "own-writes", "a node's own writes keep a link alive", "dead-links", rule="dead-link-kept"
)
@around(_Link, "flush")
def _own_writes(flush: Inside, link: Inside) -> None:
    link._activity.silent_checks = 0
    flush(link)


@mutation(
    "partial-frames",
    "only whole frames keep a link alive",
    "low-bandwidth",
    rule="live-link-closed",
)
@around(_Link, "_take")
def _partial_frames(take: Inside, link: Inside, data: bytes) -> object:
    silent_checks, buffered_bytes = link._activity.silent_checks, len(link._buffer)
    is_current = take(link, data)
    if len(link._buffer) == buffered_bytes + len(data):
        link._activity.silent_checks = silent_checks
    return is_current


@mutation(
    "install-keepalive",
    "a node sends no keepalives while it installs a snapshot",
    "long-install",
    rule="live-link-closed",
)
@around(tcp_links.TcpLinks, "check_liveness")
def _install_keepalive(check: Inside, links: Inside, now: float) -> None:
    if not links.receiver.is_installing:
        check(links, now)


@mutation(
    "silence-limit", "a brief pause closes peer links", "brief-pauses", rule="live-link-closed"
)
def _silence_limit() -> list[Patch]:
    return returning(keepalive.KeepaliveSchedule, "silence_limit_seconds", 2)


@mutation(
    "owed-reply",
    "a client keeps a dead connection once no call waits for it",
    "dead-clients",
    rule="dead-connection-kept",
)
@around(Connection, "_check_liveness")
def _owed_reply(check: Inside, connection: Inside) -> None:
    connection._is_reply_owed = False
    check(connection)


@mutation(
    "receiving", "a node is silent during a slow upload", "low-bandwidth", rule="client-stalled"
)
def _receiving() -> list[Patch]:
    return returning(NativeConnection, "_report_receiving", None)
