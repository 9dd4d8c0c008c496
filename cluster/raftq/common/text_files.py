"""Reads text files in any Unicode encoding and with any line endings, regardless of the locale.

Editors and shells on Windows add a byte order mark or write UTF-16. Users cannot see either, so
both are accepted. Legacy code pages cannot be distinguished from each other, and a wrong guess
would turn `größe` into a different path, so their characters are ignored in comments and rejected
elsewhere.
"""

import re
from typing import Any, Final

BYTE_ORDER_MARK: Final = "\ufeff"
_WIDE_ENCODINGS: Final = (
    (rb"\xff\xfe\0\0|[^\0]\0\0\0", "utf-32-le"),
    (rb"\0\0\xfe\xff|\0\0\0[^\0]", "utf-32-be"),
    (rb"\xff\xfe|[^\0]\0", "utf-16-le"),
    (rb"\xfe\xff|\0[^\0]", "utf-16-be"),
)
"""Detects an encoding by its byte order mark, or by the zero bytes of a leading ASCII character."""
_END_OF_FILE: Final = "\x1a"
"""The DOS `copy` command appends this character."""
_UNREADABLE: Final = "[\0\udc80-\udcff]"
_BEFORE_COMMENT: Final = r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|[^#"'])*(?=#)"""


class NotUtf8(ValueError):
    """A file does not contain Unicode text. The message never quotes the file."""

    def __init__(self, what: str = "it") -> None:
        super().__init__(f"{what} is not text in UTF-8; save it as UTF-8")


def decode_text(content: bytes) -> str:
    r"""Return the text of a file without byte order marks, and with `\n` as the line ending.

    Raises:
        NotUtf8: The file is binary, or uses a legacy code page outside of `#` comments.
    """
    wide = next((name for start, name in _WIDE_ENCODINGS if re.match(start, content)), None)
    try:
        text = content.decode(wide) if wide else content.decode(errors="surrogateescape")
    except UnicodeDecodeError:
        raise NotUtf8 from None
    lines = re.split(r"\r*\n|\r", text.removesuffix(_END_OF_FILE))
    # Concatenated files have a byte order mark at the start of each part.
    return "\n".join(_readable(line.lstrip(BYTE_ORDER_MARK), n) for n, line in enumerate(lines, 1))


def _readable(line: str, number: int) -> str:
    if not re.search(_UNREADABLE, line):
        return line
    before = re.match(_BEFORE_COMMENT, line)
    if before is None or "\0" in line or re.search(_UNREADABLE, before[0]):
        raise NotUtf8(f"line {number}")
    return before[0]


def content_lines(text: str) -> list[tuple[int, str]]:
    """Return the numbered non-empty lines, stripped of `#` comments and whitespace."""
    lines = (re.sub(r"(?:^|\s)#.*", "", line).strip() for line in text.split("\n"))
    return [(number, line) for number, line in enumerate(lines, 1) if line]


def read_settings(text: str) -> dict[str, Any]:
    """Parse TOML settings and normalize their keys, so that `Data-Dir` becomes `data_dir`.

    Raises:
        ValueError: The text is not valid TOML, or it sets one key in two spellings.
    """
    import tomllib  # Most commands have no file to read.

    settings: dict[str, Any] = {}
    for written, value in tomllib.loads(text).items():
        key = written.lower().replace("-", "_")
        if key in settings:
            raise ValueError(f"{key} is set twice")
        settings[key] = value
    return settings
