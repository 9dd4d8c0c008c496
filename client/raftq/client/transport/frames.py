"""Encoding of calls. A call that no node would accept is rejected before it is sent."""

import msgspec

from raftq.client.arguments.error_messages import describe_invalid_value
from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.operations import METHOD_OF
from raftq.protocol.wire import codec


def request_frame(call_id: int, timeout_ms: int, call: Call) -> bytes:
    """Validate a call and encode it as a request."""
    return frame_of(call_id, timeout_ms, call, call_bytes(call))


def call_bytes(call: Call) -> bytes:
    """Encode a call as `[tag, …]`, or raise InvalidRequest or PayloadTooLarge."""
    try:
        return codec.checked_bytes(call)
    except InvalidRequest as error:
        raise InvalidRequest(describe_invalid_value(error.message, call)) from None
    except (TypeError, ValueError, OverflowError, msgspec.MsgspecError) as error:
        raise InvalidRequest(f"the call cannot be sent: {error}") from None


def frame_of(
    call_id: int,
    timeout_ms: int,
    call: Call,
    raw: bytes,
    idempotency_key: IdempotencyKey | None = None,
) -> bytes:
    """Wrap an encoded call in a request, or raise PayloadTooLarge."""
    frame = codec.request_of(call_id, METHOD_OF[type(call)], timeout_ms, raw, idempotency_key)
    if len(frame) > limits.REQUEST_BYTES_MAX:
        # A node would close the connection without reading the call.
        raise PayloadTooLarge(
            f"the call has {len(frame)} bytes; at most {limits.REQUEST_BYTES_MAX} are allowed: "
            "send fewer items at a time, or keep large data elsewhere and send a reference",
            bytes_max=limits.REQUEST_BYTES_MAX,
        )
    return frame
