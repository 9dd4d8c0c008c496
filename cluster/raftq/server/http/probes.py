"""The liveness, readiness and metrics endpoints."""

from typing import Final

from msgspec import Struct

from raftq.protocol.errors import InvalidRequest, NotReady
from raftq.protocol.fields import QueueName
from raftq.server.http.handler import Handler
from raftq.server.http.parameters import reader_of
from raftq.server.monitoring import metrics

_REQUESTED_QUEUES_MAX: Final = 1_000
_read_queue: Final = reader_of("queue", QueueName)


class LiveAnswer(Struct, frozen=True):
    """The node's event loop is responsive."""

    status: str = "ok"


class ReadyAnswer(Struct, frozen=True):
    """The node is ready to serve requests."""

    node: str
    leader: str | None
    status: str = "ok"


class LiveHandler(Handler):
    op = "livez"
    parameters = None

    def get(self) -> None:
        self.reply(LiveAnswer())


class ReadyHandler(Handler):
    op = "readyz"
    parameters = None

    def get(self) -> None:
        view = self.context.replica.view()
        reason = view.not_ready_reason
        if self.context.service.is_shutting_down:
            reason = "shutting down"
        if reason is not None:
            raise NotReady(reason, node=view.node)
        self.reply(ReadyAnswer(view.node, view.leader))


class MetricsHandler(Handler):
    op = "metrics"
    parameters = None

    async def get(self) -> None:
        if not self.context.authenticator.is_open(self.request.path):
            self.grant.require("metrics")
        queues = [_read_queue(text) for text in self.get_query_arguments("queue")]
        if len(queues) > _REQUESTED_QUEUES_MAX:
            raise InvalidRequest(
                f"queue is given {len(queues)} times; the limit is {_REQUESTED_QUEUES_MAX}"
            )
        self.set_header("Content-Type", metrics.CONTENT_TYPE)
        self.count("ok")
        self.end(await self.context.metrics.scrape(queues))
