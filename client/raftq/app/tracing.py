"""OpenTelemetry tracing across the queue. This module requires `raftq[otel]`.

The producer's trace context travels in the task's headers, and each attempt continues it. Spans and
attributes follow OpenTelemetry's semantic conventions for messaging, and raftq's own attributes
start with `raftq.`. Arguments and results are never recorded.
"""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from raftq.app.errors.remote_error import RemoteError
from raftq.app.hooks import Hook, Outgoing
from raftq.app.serialization.secrets import NO_SECRETS, SecretMask
from raftq.app.tasks.context import Context

try:
    from opentelemetry import context as contexts
    from opentelemetry import propagate, trace
    from opentelemetry.trace import Link, Span, SpanContext, SpanKind, StatusCode, TracerProvider
except ImportError as missing:
    raise ImportError("tracing needs OpenTelemetry: pip install 'raftq[otel]'") from missing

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
            before = _send.set(span)
            try:
                yield
            finally:
                _send.reset(before)

    def enqueuing(self, outgoing: Outgoing) -> None:
        if span := _send.get():
            span.set_attribute("messaging.message.id", str(outgoing.task_id))
            span.set_attribute("raftq.task.name", outgoing.name)
        propagate.inject(outgoing.headers)

    @contextmanager
    def running(self, context: Context) -> Generator[None]:
        attributes: _Attributes = {
            **_attributes("process", context.queue),
            "messaging.message.id": str(context.task_id),
            "raftq.task.name": context.name,
            "raftq.attempt": context.attempt,
            "raftq.token": context.token,
        }
        if len(context.batch) > 1:
            attributes["messaging.batch.message_count"] = len(context.batch)
        sender = propagate.extract(context.headers)
        token = contexts.attach(sender)
        try:
            # A span has one parent, so only links connect a batch to all of its producers.
            senders = [propagate.extract(each.headers) for each in context.batch] or [sender]
            origins = [trace.get_current_span(each).get_span_context() for each in senders]
            links = [Link(each) for each in _distinct(origins) if each.is_valid]
            name = f"process {context.queue}"
            with self._span(name, SpanKind.CONSUMER, attributes, links, context.secrets):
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
                kind_of_error = type(error)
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


_send: ContextVar[Span | None] = ContextVar("raftq_send", default=None)
"""The `send` span of the enqueue in progress."""


def _distinct(origins: list[SpanContext]) -> list[SpanContext]:
    return list({(each.trace_id, each.span_id): each for each in origins}.values())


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
