"""Reads JSON Lines in the encodings and with the line endings that editors and shells produce."""

import codecs
import json
from typing import Final, NamedTuple

import msgspec

from raftq.cli import output
from raftq.cli.inputs.options import given_bytes
from raftq.common.paths import expand_home
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.wire.json_numbers import parse_exact

_END_OF_FILE: Final = b"\x1a"
"""Some Windows tools append this character."""


class Line(NamedTuple):
    number: int
    """Counts from 1 and includes blank lines, as in an editor."""
    text: bytes

    def parse(self) -> object:
        """Return the line's JSON value, or raise InvalidRequest.

        The message does not quote the line, which may contain a secret.
        """
        try:
            return parse_exact(self.text.decode())
        except UnicodeError:
            raise InvalidRequest("invalid UTF-8; save the file as UTF-8") from None
        except (msgspec.DecodeError, RecursionError) as error:
            reason = str(error).removeprefix("JSON is malformed: ")
            raise InvalidRequest(f"expected one JSON value on the line: {reason}") from None


def read_lines(source: str) -> list[Line]:
    """Return the lines of a file, or of stdin for `-`, as UTF-8 and without the blank ones."""
    try:
        data = given_bytes(source) if source == "-" else expand_home(source).read_bytes()
    except OSError as error:
        output.abort(f"cannot read {source}: {error.strerror}")
    # Concatenated files have a byte order mark at the start of each part.
    texts = (
        raw.removeprefix(codecs.BOM_UTF8).strip()
        for raw in _as_utf8(data).removesuffix(_END_OF_FILE).splitlines()
    )
    return [Line(number, text) for number, text in enumerate(texts, 1) if text]


def looks_like_json_lines(data: bytes) -> bool:
    """Return whether the data starts with two lines that are each a JSON object or array."""
    texts = data.split(b"\n", 2)[:2]
    try:
        return len(texts) == 2 and all(
            isinstance(Line(0, text).parse(), dict | list) for text in texts
        )
    except InvalidRequest:
        return False


def _as_utf8(data: bytes) -> bytes:
    encoding = json.detect_encoding(data)
    if encoding.startswith("utf-8"):
        return data
    try:
        return data.decode(encoding).encode()
    except UnicodeDecodeError as error:
        number = data[: error.start].decode(encoding, "replace").count("\n") + 1
        output.abort(
            f"line {number}: invalid {encoding.upper()}; save the file as UTF-8",
            "nothing was enqueued",
        )
