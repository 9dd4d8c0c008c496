"""OpenTelemetry tracing across the queue. This module requires the extra `otel`.

The producer's trace context travels in the task's headers, and each attempt continues it. Spans and
attributes follow OpenTelemetry's semantic conventions for messaging, and raftq's own attributes
start with `raftq.`. Arguments and results are never recorded.
"""

from collections.abc import Generator, Sequence
from contextvars import ContextVar
from typing import Final

from raftq.app.context import Context
from raftq.app.errors.frozen import contextmanager
from raftq.app.errors.remote_error import RemoteError, headline
from raftq.app.hooks import Hook, Outgoing
from raftq.app.serialization.secrets import NO_SECRETS, SecretMask
from raftq.app.tasks.task import BatchItem

try:
    from opentelemetry import context as contexts
    from opentelemetry import propagate, trace
    from opentelemetry.trace import Link, Span, SpanContext, SpanKind, StatusCode, TracerProvider
except ImportError as missing:
    raise ImportError("tracing needs OpenTelemetry: pip install opentelemetry-api") from missing

_Attributes = dict[str, str | int]


class Tracing(Hook):
    """A hook that creates a span for every enqueue and every attempt: `App(hooks=[Tracing()])`.

    Args:
        provider: The tracer provider. Defaults to the global one.
    """

    def __init__(self, provider: TracerProvider | None = None) -> None:
        self._tracer: Final = trace.get_tracer("raftq", tracer_provider=provider)

    @contextmanager
    def sending(self, queue: str | None, count: int) -> Generator[None]:
        attributes = _attributes("send", queue)
        if count != 1:
            attributes["messaging.batch.message_count"] = count
        name = f"send {queue}" if queue else "send"
        with self._span(name, SpanKind.PRODUCER, attributes) as span:
            drafted: list[Outgoing] = []
            before = _drafted.set(drafted)
            try:
                yield
            finally:
                _drafted.reset(before)
                span.set_attributes(_shared_attributes(drafted, count))

    def enqueuing(self, outgoing: Outgoing) -> None:
        if (drafted := _drafted.get()) is not None:
            drafted.append(outgoing)
        propagate.inject(outgoing.headers)

    @contextmanager
    def running(self, context: Context) -> Generator[None]:
        attributes = _attributes("process", context.queue)
        attributes["raftq.task.name"] = context.name
        if len(context.batch) > 1:
            attributes["messaging.batch.message_count"] = len(context.batch)
        else:
            attributes |= _attempt_attributes(context)
        token = contexts.attach(propagate.extract(context.headers))
        try:
            name = f"process {context.queue}"
            with self._span(name, SpanKind.CONSUMER, attributes, _links(context), context.secrets):
                yield
        finally:
            contexts.detach(token)

    @contextmanager
    def _span(
        self,
        name: str,
        kind: SpanKind,
        attributes: _Attributes,
        links: list[Link] | None = None,
        secrets: SecretMask = NO_SECRETS,
    ) -> Generator[Span]:
        """Start a span that records every exception, including a BaseException, with secrets
        masked."""
        with self._tracer.start_as_current_span(
            name,
            kind=kind,
            attributes=attributes,
            links=links,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except BaseException as error:
                kind_of_error = type(headline(error)[0])
                masked = RemoteError.of(error).masked(secrets.text)
                texts = {
                    "exception.message": masked.message,
                    "exception.stacktrace": masked.traceback,
                }
                span.record_exception(error, texts if secrets else None)
                span.set_attribute(
                    "error.type", f"{kind_of_error.__module__}.{kind_of_error.__qualname__}"
                )
                span.set_status(StatusCode.ERROR, masked.message)
                raise


_drafted: ContextVar[list[Outgoing] | None] = ContextVar("raftq_drafted", default=None)
"""The tasks that were drafted inside the `send` span of the enqueue in progress."""


def _shared_attributes(drafted: list[Outgoing], count: int) -> _Attributes:
    """Return the attributes that describe all `count` tasks of a request."""
    attributes: _Attributes = {}
    if len({outgoing.name for outgoing in drafted}) == 1:
        attributes["raftq.task.name"] = drafted[0].name
    # The last draft has the final id, because a task that moves to another group is drafted again.
    # A published call has the id 0, which is omitted: each listener gets a task of its own.
    if count == 1 and drafted and drafted[-1].task_id.int:
        attributes["messaging.message.id"] = str(drafted[-1].task_id)
    return attributes


def _attempt_attributes(attempt: Context | BatchItem) -> _Attributes:
    return {
        "messaging.message.id": str(attempt.task_id),
        "raftq.attempt": attempt.attempt,
        "raftq.token": attempt.token,
    }


def _links(context: Context) -> list[Link]:
    """Link to each producer's span, because a span has one parent and a batch has many."""
    by_origin: dict[tuple[int, int], tuple[SpanContext, list[Context | BatchItem]]] = {}
    attempts: Sequence[Context | BatchItem] = context.batch or [context]
    for attempt in attempts:
        origin = trace.get_current_span(propagate.extract(attempt.headers)).get_span_context()
        if origin.is_valid:
            _, sent = by_origin.setdefault((origin.trace_id, origin.span_id), (origin, []))
            sent.append(attempt)
    return [  # A link has an attempt's attributes only if no other attempt shares that link.
        Link(origin, _attempt_attributes(sent[0]) if len(sent) == 1 else None)
        for origin, sent in by_origin.values()
    ]


def _attributes(operation: str, queue: str | None) -> _Attributes:
    attributes: _Attributes = {
        "messaging.system.name": "raftq",
        "messaging.system": "raftq",  # The older name, which queries may still use.
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
    }
    if queue:
        attributes["messaging.destination.name"] = queue
    return attributes
