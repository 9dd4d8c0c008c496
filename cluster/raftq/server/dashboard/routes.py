"""The dashboard's routes: static files, sign-in, reads and bulk actions."""

import asyncio
import operator
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from typing import Final, TypeVar
from urllib.parse import urlencode

import msgspec
from tornado.iostream import StreamClosedError

from raftq.consensus.peers.network import wait_for_write
from raftq.core.machine import Machine
from raftq.presentation.group_statistics import (
    SILENT,
    TOO_OLD,
    GroupMissing,
    Reader,
    merged_statistics,
)
from raftq.protocol import limits
from raftq.protocol.auth.token_notes import TOKENS_DIFFER, node_label, token_notes
from raftq.protocol.calls import SchedulesCall
from raftq.protocol.commands import GroupSetQueue, Sweep
from raftq.protocol.errors import (
    CommitTimeout,
    Conflict,
    Forbidden,
    InvalidRequest,
    OutcomeUnknown,
    UnavailableError,
)
from raftq.protocol.fields import QueueName
from raftq.protocol.groups import CopySettings, GroupEntry, GroupState, SpreadSettings
from raftq.protocol.history import Histograms, HistogramsCall
from raftq.protocol.options import QueueChanges
from raftq.protocol.replies import Finding, NodeTokens, ScheduleList, Swept
from raftq.protocol.wire.codec import MALFORMED
from raftq.protocol.wire.json_form import to_json
from raftq.server.access.authentication import COOKIE, DASHBOARD_HEADER
from raftq.server.dashboard import search
from raftq.server.dashboard.bulk_actions import (
    BulkActionRequest,
    plan_bulk_action,
    preview_bulk_action,
)
from raftq.server.dashboard.overview import Dashboard
from raftq.server.dashboard.schedule_pages import ScheduleSearch, schedule_page
from raftq.server.http.application import Route
from raftq.server.http.handler import Handler, HttpContext, deadline_in
from raftq.server.http.parameters import statistics_call
from raftq.server.schedules.ticks import upcoming

T = TypeVar("T")
_TYPES: Final = {"page.js": "text/javascript", "page.css": "text/css"}
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
    "connect-src 'self'"
)
_TICKS: Final = 5
_RELAYED: Final = (
    "page/(?:curves|tasks|dead|mend)|v1/tasks/[^/]+(?:/[a-z]+)?|"
    "v1/(?:search|statistics|errors|findings|workflows|workers|task-names|resumes)|"
    "v1/cluster/(?:transfer-leader|members/[^/]+/changes)"
)
_STATUS_SECONDS: Final = 5.0
_NO_STATUS_YET: Final = b'{"detail":"no response yet"}'
_RELAY_SECONDS: Final = 20.0
_HISTOGRAMS_SECONDS: Final = 8.0
_BULK_ACTION_SECONDS: Final = 600.0
_COPY_ROUNDS: Final = 3
_WITH_TASKS: Final = (GroupState.OPEN, GroupState.DRAINING)


def routes(dashboard: Dashboard) -> list[Route]:
    handlers: dict[str, type[_DashboardHandler]] = {
        "/": _IndexHandler,
        r"/page/(page\.js|page\.css)": _StaticFileHandler,
        "/page/session": _SessionHandler,
        "/page/live": _LiveStatusHandler,
        "/page/curves": _ChartsHandler,
        "/page/statistics": _StatisticsHandler,
        "/page/histograms": _HistogramsHandler,
        "/page/schedules": _SchedulesHandler,
        "/page/ticks": _TicksHandler,
        "/page/(tasks|dead)": _SearchHandler,
        "/page/mend": _BulkActionHandler,
        "/page/status": _StatusHandler,
        "/page/tokens": _TokenNotesHandler,
        "/page/group-tokens": _GroupTokensHandler,
        "/page/settings": _SpreadSettingsHandler,
        f"/page/groups/([0-9]{{1,2}})/({_RELAYED})": _RelayHandler,
    }
    return [(path, handler, {"dashboard": dashboard}) for path, handler in handlers.items()]


@cache
def _built(name: str) -> bytes:
    return (Path(__file__).parent / "built" / name).read_bytes()


class _DashboardHandler(Handler):
    op = "page"
    parameters = None

    def initialize(self, context: HttpContext, dashboard: Dashboard | None = None) -> None:
        super().initialize(context)
        assert dashboard is not None
        self.dashboard = dashboard
        self.set_header("Cache-Control", "no-store")

    def body(self, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(self.request.body, type=kind, strict=False)
        except MALFORMED as error:
            raise InvalidRequest(f"malformed body: {error}") from None

    async def reply_with_search(self, read: Callable[[Machine], object]) -> None:
        with suppress(UnavailableError):  # Without a leader, local state is still useful.
            await self.context.service.catch_up(deadline_in(1_000))
        self.reply(await self.dashboard.searches.run(read))

    async def relay(
        self, group: GroupEntry, method: str, path: str, body: bytes, seconds: float
    ) -> tuple[int, bytes]:
        authorization = self.request.headers["Authorization"] if self.grant.hash else None
        return await self.dashboard.relay.send(group, authorization, method, path, body, seconds)

    def origins(self) -> list[str]:
        """Return the origins of all members.

        They use `localhost` if the browser did, because it stores cookies by host name.
        """
        hosts = [node.http_address for node in self.dashboard.status().nodes]
        if self.request.host_name == "localhost":
            hosts = [host.replace("127.0.0.1:", "localhost:") for host in hosts]
        return [f"{self.client.scheme}://{x}" for x in hosts if re.fullmatch(r"[\w.-]+:\d+", x)]


class _IndexHandler(_DashboardHandler):
    def get(self) -> None:
        self.set_header("Content-Type", "text/html; charset=utf-8")
        self.set_header("Content-Security-Policy", " ".join([_POLICY, *self.origins()]))
        content = sha256(b"".join(map(_built, _TYPES))).hexdigest()[:12]
        self.end(_built("index.html").replace(b"CONTENT", content.encode()))


class _StaticFileHandler(_DashboardHandler):
    def get(self, name: str) -> None:
        self.set_header("Content-Type", f"{_TYPES[name]}; charset=utf-8")
        self.set_header("Cache-Control", "max-age=3600")
        self.end(_built(name))


class _SessionHandler(_DashboardHandler):
    def get(self) -> None:
        try:
            grant = self.grant
        except Forbidden:
            self.reply({"may": []})
        else:
            name = grant.name if grant.hash else None
            session = {"name": name, "may": sorted(grant.operations), "origins": self.origins()}
            self.reply({**session, "has_proxy_token": bool(name) and not self.get_cookie(COOKIE)})

    def post(self) -> None:
        """Sign in, or sign out with an empty token. For failover, this is sent to all members."""
        headers, token = self.request.headers, self.body(str).strip()
        if DASHBOARD_HEADER not in headers and headers.get("Origin") not in self.origins():
            raise Forbidden("only this cluster's dashboard may sign in")
        if not token or self.context.authenticator.tokens is None:
            self.clear_cookie(COOKIE)
        else:
            self.context.authenticator.authenticate(token, "http", self.host).require("tasks")
            origin = headers.get("Origin", "")
            is_secure = self.client.scheme == "https" or origin.startswith("https:")
            self.set_cookie(COOKIE, token, httponly=True, samesite="Strict", secure=is_secure)  # pyright: ignore[reportUnknownMemberType]  # Tornado's tuple is bare
        self.set_header("Content-Type", "text/plain")
        self.end(b"")


class _LiveStatusHandler(_DashboardHandler):
    _reads: dict[int, asyncio.Task[tuple[int, bytes]]]
    _parts: dict[int, bytes]

    def head(self, *texts: str) -> None:
        self.end_head()

    async def get(self) -> None:
        self.grant.require("queues")
        self.set_stream_headers("text/event-stream")
        context = self.context
        context.open_requests.discard(self.request.connection)  # Shutdown need not wait for it.
        self._reads, self._parts = {}, {}
        with suppress(StreamClosedError, asyncio.CancelledError):
            while context.authenticator.is_valid(self.grant) and not self.is_client_gone:
                self.write(b"data: %b\n\n" % await self._update())
                await wait_for_write(self.flush())
                await asyncio.sleep(1)
        self.close_connection()
        await asyncio.gather(*self._reads.values(), return_exceptions=True)

    async def _update(self) -> bytes:
        """Return the overview, with the latest one of each extra group or its error as `parts`.

        A slow group delays an update only briefly, because a browser reconnects after 4 seconds.
        """
        reads, listed = self._reads, self.context.service.machine.groups.extra
        numbers = [n for n, x in listed.items() if x.state in _WITH_TASKS]
        if not numbers:
            return await self.dashboard.overview(self.grant)
        for number in set(numbers) - reads.keys():
            read = self.relay(listed[number], "GET", "page/status", b"", _STATUS_SECONDS)
            reads[number] = asyncio.create_task(read)
        await asyncio.wait(reads.values(), timeout=0.3 if self._parts else 2.5)
        for number in [n for n, read in reads.items() if read.done()]:
            self._parts[number] = reads.pop(number).result()[1]
        parts = {n: msgspec.Raw(self._parts.setdefault(n, _NO_STATUS_YET)) for n in numbers}
        own = await self.dashboard.overview(self.grant)
        return b'%b,"parts":%b}' % (own.removesuffix(b"}"), msgspec.json.encode(parts))


class _StatusHandler(_DashboardHandler):
    async def get(self) -> None:
        """Return one overview. The status 503 makes the home group prefer another member."""
        self.grant.require("queues")
        overview = msgspec.Raw(await self.dashboard.overview(self.grant))
        self.reply(overview, 200 if self.dashboard.status().leader else 503)


class _TokenNotesHandler(_DashboardHandler):
    """Compares the tokens of all groups. The overview does not wait for this request."""

    async def get(self) -> None:
        self.grant.require("list_tokens")
        listed = sorted(self.context.service.machine.groups.extra.items())
        extra = {number: x for number, x in listed if x.state is not GroupState.RETIRED}
        reads = [
            self.relay(group, "GET", "page/group-tokens", b"", _STATUS_SECONDS)
            for group in extra.values()
        ]
        nodes, responses = await asyncio.gather(self.dashboard.tokens(), asyncio.gather(*reads))
        notes: list[Finding] = []
        for number, (status, body) in zip(extra, responses, strict=True):
            if status == 200:
                members = msgspec.json.decode(body, type=dict[str, NodeTokens])
                nodes |= {node_label(number, node): tokens for node, tokens in members.items()}
            elif status in (401, 403):
                text = f"the API tokens of group {number} differ: a node there rejects your token"
                advice = "give every node of every group the same tokens file"
                notes.append(Finding(TOKENS_DIFFER, text, advice, is_note=True))
        self.reply({"notes": [to_json(note) for note in (*notes, *token_notes(nodes))]})


class _GroupTokensHandler(_DashboardHandler):
    """Serves the home group's node. The tokens are the native arrays, in JSON."""

    async def get(self) -> None:
        self.grant.require("list_tokens")
        self.reply(await self.dashboard.tokens())


class _RelayHandler(_DashboardHandler):
    async def get(self, number: str, path: str) -> None:
        self.grant.require("tasks")
        if (group := self.context.service.machine.groups.extra.get(int(number))) is None:
            raise InvalidRequest(f"this node does not list a group {number}")
        seconds = _BULK_ACTION_SECONDS if path == "page/mend" else _RELAY_SECONDS
        undecoded = (self.request.uri or "").split("/", 4)[4]
        status, body = await self.relay(group, self.method, undecoded, self.request.body, seconds)
        self.reply(msgspec.Raw(body), status)

    post = patch = delete = get


class _SpreadSettingsHandler(_DashboardHandler):
    """Changes a spread queue in every group, by the protocol of client/groups/settings.py."""

    async def patch(self) -> None:
        queue, changes = self.body(tuple[QueueName, QueueChanges])
        command, failures = GroupSetQueue(queue, changes), list[str]()
        for _ in range(_COPY_ROUNDS):
            wanted = await self._store(command, queue)
            listed = self.context.service.machine.groups.extra.values()
            copies = [self._copy(x, wanted) for x in listed if x.state is not GroupState.RETIRED]
            results = await asyncio.gather(*copies)
            failures = [result for result in results if isinstance(result, str)]
            held = [result for result in results if isinstance(result, SpreadSettings)]
            revisions = [copy.revision for copy in held if not copy.has_values_of(wanted)]
            if not revisions:
                break
            # A group has a concurrent change, or a revision that a restored home group has lost.
            command = GroupSetQueue(queue, QueueChanges(), max(revisions) + 1)
        else:
            failures.append("some groups, whose settings keep changing")
        if failures:
            raise CommitTimeout(f"Repeat this change: it did not reach {'; '.join(failures)}.")
        self.reply({})

    async def put(self) -> None:
        """Store the home group's settings in this extra group, and return what it then has."""
        wanted = self.body(SpreadSettings)
        self.reply(await self._store(CopySettings(wanted), wanted.queue))

    async def _store(self, command: GroupSetQueue | CopySettings, queue: str) -> SpreadSettings:
        await self.execute(command, limits.TIMEOUT_MS_DEFAULT)
        await self.context.service.catch_up(deadline_in(limits.TIMEOUT_MS_DEFAULT))
        if (stored := self.context.service.machine.group_table().spread(queue)) is None:
            raise Conflict(f"queue {queue} is not spread, so only this group has the change")
        return stored

    async def _copy(self, group: GroupEntry, wanted: SpreadSettings) -> SpreadSettings | str:
        """Return the settings that a group has after the copy, or why it failed."""
        body = msgspec.json.encode(wanted)
        status, body = await self.relay(group, "PUT", "page/settings", body, _RELAY_SECONDS)
        if status == 200:
            return msgspec.json.decode(body, type=SpreadSettings)
        if status == 409 and group.state is GroupState.JOINING:
            return wanted  # It receives the settings when it has joined.
        return f"group {group.number}: {msgspec.json.decode(body).get('detail')}"


class _ChartsHandler(_DashboardHandler):
    def get(self) -> None:
        self.grant.require("queues")
        covers: Callable[[str], bool] | None
        if queue := self.get_query_argument("queue", ""):
            self.grant.require_queue(queue)
            covers, wanted = partial(operator.eq, queue), [queue]
        elif self.grant.queues:
            covers = self.grant.covers
            wanted = list(filter(covers, self.context.service.machine.queues()))
        else:  # The totals of all queues are always complete.
            covers, wanted = None, []
        is_long = self.get_query_argument("span", "") == "6h"
        charts = self.dashboard.charts
        self.reply({**charts.series(is_long, covers), "has_gaps": charts.has_gaps(is_long, wanted)})


class _StatisticsHandler(_DashboardHandler):
    """Returns the statistics of all groups, without waiting for those that are named as `down`."""

    async def get(self) -> None:
        self.grant.require("statistics")
        call = statistics_call(self.get_query_arguments)
        groups = self.context.service.machine.groups
        read_own = partial(self.ask, kind=Histograms, timeout_ms=limits.TIMEOUT_MS_DEFAULT)
        readers: dict[int, Reader] = {groups.number: read_own}
        if call.queue is None or call.queue in groups.revisions:
            extra = [group for group in groups.extra.values() if group.state in _WITH_TASKS]
            readers |= {group.number: partial(self._read_other_group, group) for group in extra}
        merged = await merged_statistics(readers, call)
        self.reply(to_json(merged or await self.execute(call, limits.TIMEOUT_MS_DEFAULT)))

    async def _read_other_group(self, group: GroupEntry, call: HistogramsCall) -> Histograms:
        """Fetch another Raft group's histograms, or raise `GroupMissing` with the reason."""
        # The browser lists the groups that it already knows to be down, as in `?down=1,3`.
        if str(group.number) in self.get_query_argument("down", "").split(","):
            raise GroupMissing(SILENT)
        path = "page/histograms?" + urlencode({"call": msgspec.json.encode(call)})
        status, body = await self.relay(group, "GET", path, b"", _HISTOGRAMS_SECONDS)
        if status == 404:  # Its version does not have this route.
            raise GroupMissing(TOO_OLD)
        if status != 200:
            raise GroupMissing(f"{SILENT} ({msgspec.json.decode(body).get('detail')})")
        return msgspec.json.decode(body, type=Histograms)


class _HistogramsHandler(_DashboardHandler):
    """Serves the home group's node. The call and the reply are the native arrays, in JSON."""

    async def get(self) -> None:
        self.grant.require("histograms")
        try:
            call = msgspec.json.decode(self.get_query_argument("call", ""), type=HistogramsCall)
        except MALFORMED as error:
            raise InvalidRequest(f"malformed call: {error}") from None
        self.reply(await self.execute(call, limits.TIMEOUT_MS_DEFAULT))


class _SchedulesHandler(_DashboardHandler):
    async def post(self) -> None:
        self.grant.require("tasks")  # Only the roles that may list tasks see calls.
        wanted = self.body(ScheduleSearch)
        await self.reply_with_search(lambda machine: schedule_page(machine, self.grant, wanted))


class _TicksHandler(_DashboardHandler):
    async def get(self) -> None:
        call = SchedulesCall(self.get_query_argument("name"))
        listed = await self.ask(call, ScheduleList, self.query_timeout_ms())
        (one,) = listed.schedules
        self.reply(upcoming(one.schedule, one.next_at_ms, _TICKS) if one.next_at_ms else [])


class _SearchHandler(_DashboardHandler):
    async def post(self, what: str) -> None:
        self.grant.require("tasks")
        wanted = self.body(search.TaskSearch)
        read = search.page_of if what == "tasks" else search.dead_groups
        await self.reply_with_search(lambda machine: read(machine, self.grant, wanted))


class _BulkActionHandler(_DashboardHandler):
    async def post(self) -> None:
        self.grant.require("sweep")
        request, service = self.body(BulkActionRequest), self.context.service
        await service.catch_up(deadline_in(limits.TIMEOUT_MS_DEFAULT))
        until = service.machine.last_sequence if request.until is None else request.until
        if request.until is None:
            counts: dict[str, object] = await self.dashboard.searches.run(
                lambda machine: preview_bulk_action(machine, self.grant, request, until)
            )
            self.reply(counts)
            return
        batches: list[list[Sweep]] = await self.dashboard.searches.run(
            lambda machine: plan_bulk_action(machine, self.grant, request, until)
        )
        matched = sum(sweep.until - sweep.after for commands in batches for sweep in commands)
        if matched > request.tasks and request.action != "redrive":
            raise Conflict(f"{matched:,} tasks match now, so nothing was changed: count them again")
        tasks, outcome = 0, OutcomeUnknown.code
        try:
            for commands in batches:
                tasks += sum(await asyncio.gather(*map(self._run, commands)))
            outcome = "ok"
        finally:
            what = f"{msgspec.json.encode(request.wanted).decode()} tasks={tasks}"
            service.audit.record(self.grant.name, self.host, request.action, what, outcome)
        self.reply({"tasks": tasks})

    async def _run(self, command: Sweep) -> int:
        tasks = 0
        while True:
            swept = await self.ask_unkeyed(command, Swept, limits.TIMEOUT_MS_DEFAULT)
            tasks += swept.tasks
            if swept.next_after is None:
                return tasks
            command = msgspec.structs.replace(command, after=swept.next_after)
