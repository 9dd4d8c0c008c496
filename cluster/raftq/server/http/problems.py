"""Errors over HTTP: RFC 9457 problem details with raftq's stable code."""

from http import HTTPStatus
from typing import Final

import msgspec
from tornado.httputil import HTTPHeaders, ResponseStartLine

from raftq.protocol import limits
from raftq.protocol.errors import (
    Conflict,
    DiskFull,
    EventsLost,
    Forbidden,
    ForgottenTask,
    InternalError,
    InvalidRequest,
    KeyTaken,
    LeaseLost,
    NoLeader,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    PayloadTooLarge,
    QueueFull,
    RaftqError,
    RateLimited,
    ShuttingDown,
    TaskCancelled,
    UnknownMethod,
    UnknownSchedule,
    UnknownTask,
    UnsupportedVersion,
)

CONTENT_TYPE: Final = "application/problem+json"
_STATUS: Final[dict[type[RaftqError], int]] = {
    InvalidRequest: 400,
    UnsupportedVersion: 400,
    Forbidden: 403,
    UnknownMethod: 404,
    UnknownTask: 404,
    UnknownSchedule: 404,
    LeaseLost: 409,
    TaskCancelled: 409,
    Conflict: 409,
    KeyTaken: 409,
    ForgottenTask: 410,
    EventsLost: 410,
    PayloadTooLarge: 413,
    RateLimited: 429,
    NoLeader: 503,
    NotReady: 503,
    ShuttingDown: 503,
    QueueFull: 503,
    DiskFull: 507,
}
CODES: Final = [cls.code for cls in _STATUS] + [OutcomeUnknown.code, InternalError.code]
"""Every code that a problem document can have. `not_leader` is reported as `no_leader`."""


def problem(
    error: RaftqError, status: int | None = None
) -> tuple[int, dict[str, str], dict[str, object]]:
    """Return the status, headers and body for an error.

    Any unknown outcome is 504 `outcome_unknown`, and an error that the caller did not cause is 500.
    `status` overrides the default where HTTP requires it, for example 405, or 401 for a missing or
    unknown token.
    """
    code = error.code
    if isinstance(error, OutcomeUnknown):
        status, code = 504, OutcomeUnknown.code
    elif isinstance(error, NotLeader):
        status, code = 503, NoLeader.code
    elif status is None:
        status = _STATUS.get(type(error), 500)
    headers: dict[str, str] = {}
    details: dict[str, object] = dict(error.facts)
    if status in {429, 503, 507}:
        retry_after_ms = error.facts.get("retry_after_ms")
        if not isinstance(retry_after_ms, int):
            retry_after_ms = details["retry_after_ms"] = limits.RETRY_AFTER_MS
        headers["Retry-After"] = str(max(1, -(-retry_after_ms // 1_000)))
    if status == 401:
        headers["WWW-Authenticate"] = 'Bearer realm="raftq"'
    body: dict[str, object] = {
        "type": f"urn:raftq:error:{code}",
        "title": HTTPStatus(status).phrase,
        "status": status,
        "code": code,
        "detail": error.message,
    }
    return status, headers, {**details, **body}


def document(error: RaftqError) -> bytes:
    """Encode the body alone, for a stream whose status has been sent."""
    return msgspec.json.encode(problem(error)[2])


def answer(
    error: RaftqError, as_status: int | None = None
) -> tuple[ResponseStartLine, HTTPHeaders, bytes]:
    """Build an error response outside Tornado's application.

    It closes the connection unless `as_status` is given.
    """
    status, more_headers, body = problem(error, as_status)
    encoded = msgspec.json.encode(body)
    headers = HTTPHeaders({"Server": "raftq", **more_headers})
    headers["Content-Type"] = CONTENT_TYPE
    headers["Content-Length"] = str(len(encoded))
    if as_status is None:
        headers["Connection"] = "close"
    return ResponseStartLine("HTTP/1.1", status, str(body["title"])), headers, encoded


def closing_response(
    error: RaftqError, as_status: int | None = None, *, has_body: bool = True
) -> bytes:
    start, headers, body = answer(error, as_status)
    headers["Connection"] = "close"
    lines = [f"{start.version} {start.code} {start.reason}"]
    lines += [f"{name}: {value}" for name, value in headers.get_all()]
    return "\r\n".join([*lines, "", ""]).encode() + (body if has_body else b"")
