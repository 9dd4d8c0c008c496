"""The notices about values that a task has stored incompletely, as an `AttemptReport` carries them.

They are the first lines of the report's log, so that every node with a history accepts and stores
them. A node that does not separate them shows them as part of the log.
"""

from collections.abc import Sequence
from typing import Final

from raftq.protocol import limits

PREFIX: Final = "raftq: lost data: "
NOTICES_MAX: Final = 10
"""The notices that an attempt reports, and that a task's record returns."""
NOTICE_CHARACTERS_MAX: Final = 500


def as_notice(text: str) -> str:
    """Return a text as one printable line of limited length."""
    if len(text) > NOTICE_CHARACTERS_MAX:
        text = text[: NOTICE_CHARACTERS_MAX - 1] + "…"
    return text if text.isprintable() else "".join(x if x.isprintable() else " " for x in text)


def join(notices: Sequence[str], log: str) -> str:
    """Put notices before a log, which loses its oldest lines if both do not fit into a report."""
    head = "".join(f"{PREFIX}{notice}\n" for notice in notices[:NOTICES_MAX])
    return head + log[len(head) - limits.ATTEMPT_LOG_BYTES_MAX :]


def split(log: str) -> tuple[list[str], str]:
    """Return the notices of a reported log, and the rest of it."""
    notices: list[str] = []
    while log.startswith(PREFIX) and len(notices) < NOTICES_MAX:
        line, _, log = log.removeprefix(PREFIX).partition("\n")
        notices.append(as_notice(line))
    return notices, log
