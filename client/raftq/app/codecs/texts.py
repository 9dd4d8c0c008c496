"""Encrypts the strings that the cluster stores: errors and logs.

The class of an error stays readable, and base64 tokens hold the rest. The cluster truncates some
errors to 1,000 characters, so the first token is short enough to survive that.
"""

import base64
import re
from contextlib import suppress
from typing import Final

from raftq.app.codecs.encryption import OVERHEAD_BYTES
from raftq.app.codecs.pipeline import Codecs, is_encoded
from raftq.app.errors import InvalidStep, StoreUnavailable, UndecodableValue
from raftq.app.errors.remote_error import type_name
from raftq.protocol.error_texts import CANCELLED_STEP
from raftq.protocol.repairs import NOT_REPAIRED
from raftq.protocol.wire import lost_data
from raftq.protocol.wire.encoded import TEXT_NOTICE, TEXT_SEPARATOR

_HEAD: Final = r"(?:try \d{1,9} of \d{1,9}: )?(?:[\w.<>]{1,160}: )?"
_READABLE: Final = re.compile(_HEAD)
_ENCRYPTED: Final = re.compile(f"({_HEAD}){re.escape(TEXT_NOTICE + TEXT_SEPARATOR)}([\\w =-]*)")
_OWN_ERRORS: Final = (
    *(f"{type_name(kind)}: " for kind in (StoreUnavailable, UndecodableValue)),
    f"{type_name(InvalidStep)}: {NOT_REPAIRED}",
)
"""Their messages contain no values, and an operator needs them most when a key is missing."""
_FIRST_BYTES: Final = 500
_MESSAGE_BYTES: Final = 1_100
"""The start of an error that is kept if its traceback has to be shortened."""
_CUT: Final = "\n  …\n".encode()


def encode_error(codecs: Codecs, text: str, characters_max: int) -> str:
    """Encrypt the message and the traceback of an error, and shorten them if necessary."""
    if codecs.encrypt is None or codecs.encrypt.readable_errors or text in ("", CANCELLED_STEP):
        return text
    if text.startswith(_OWN_ERRORS):  # These errors contain no user data, and stay readable.
        return text.partition("\n")[0]  # The traceback may quote one of the task's exceptions.
    readable_head = match[0] if (match := _READABLE.match(text)) else ""
    secret = text[len(readable_head) :].encode(errors="replace")
    bytes_max = _bytes_within(characters_max - len(readable_head))
    if len(secret) > bytes_max > _MESSAGE_BYTES:  # Cut the middle, if more than the start fits.
        tail_bytes = bytes_max - _MESSAGE_BYTES - len(_CUT)  # The innermost frames come last.
        secret = secret[:_MESSAGE_BYTES] + _CUT + secret[-tail_bytes:]
    return readable_head + _tokens(codecs, secret[:bytes_max])


def encode_log(codecs: Codecs, log: str, characters_max: int) -> str:
    """Encrypt a log, without its oldest lines if necessary. Notices of lost data stay readable."""
    notices, lines = lost_data.split(log)
    if codecs.encrypt is None or not lines:
        return log
    head = lost_data.join(notices, "")
    bytes_max = _bytes_within(characters_max - len(head))
    return head + _tokens(codecs, lines.encode(errors="replace")[-bytes_max:])


def _bytes_within(characters: int) -> int:
    """Return how many bytes fit into two tokens, each of which may need two bytes of padding."""
    return (characters - len(TEXT_NOTICE + TEXT_SEPARATOR) - 1) // 4 * 3 - 2 * (OVERHEAD_BYTES + 2)


def _tokens(codecs: Codecs, secret: bytes) -> str:
    parts = filter(None, (secret[:_FIRST_BYTES], secret[_FIRST_BYTES:]))
    tokens = [base64.urlsafe_b64encode(codecs.encode_inline(part)).decode() for part in parts]
    return TEXT_NOTICE + TEXT_SEPARATOR + " ".join(tokens)


def decode_text(codecs: Codecs, text: str) -> str:
    """Decrypt an error or a log, or raise UndecodableValue. Other strings stay as they are."""
    notices, rest = lost_data.split(text)  # An older node leaves them in the log.
    if (match := _ENCRYPTED.fullmatch(rest)) is None:
        return text
    first, _, second = match[2].partition(" ")
    secret = _decode_token(codecs, first) if first else b""
    with suppress(UndecodableValue):  # The cluster has truncated it.
        secret += _decode_token(codecs, second) if second else b""
    return lost_data.join(notices, "") + match[1] + secret.decode(errors="ignore")


def _decode_token(codecs: Codecs, token: str) -> bytes:
    with suppress(ValueError):
        if is_encoded(stored := base64.urlsafe_b64decode(token)):
            return codecs.decode_inline(stored)
    raise UndecodableValue("an encrypted error or log is damaged")


def decode_if_possible(codecs: Codecs, text: str) -> str:
    """Decrypt an error. A task's state must be readable without the key, so this never raises."""
    try:
        return decode_text(codecs, text)
    except UndecodableValue:
        return text
