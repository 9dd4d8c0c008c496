"""Lets older versions of Celery display a backend URL that lists several nodes.

Before 5.7, `celery report`, `inspect report` and `inspect conf` hide the password with a function
that raises ValueError for such a URL. Celery has no hook for this, so the function is wrapped.
"""

import re
from typing import Any, cast

from celery.app import utils


def install() -> None:
    original: Any = getattr(utils, "maybe_sanitize_url", None)

    def maybe_sanitize_url(url: Any, mask: str = "**") -> Any:
        if isinstance(url, str) and "raftq://" in url:
            return re.sub(r"//[^/]*@", lambda _: f"//:{mask}@", url)
        return original(url, mask=mask)

    if original is not None:
        cast(Any, utils).maybe_sanitize_url = maybe_sanitize_url
