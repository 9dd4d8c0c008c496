"""Masks the token of a cluster URL in text that repeats what a user typed."""

import re
from typing import Final

# The match extends to the last `@` of the word, because the token may not be escaped.
_CREDENTIALS: Final = re.compile(r"(raftqs?:/+|tcp://)\S*@", re.IGNORECASE)


def mask_url_tokens(text: str) -> str:
    """Return the text with `**` in place of the token of each cluster URL."""
    return _CREDENTIALS.sub(r"\1:**@", text)
