"""Runs programs in Python's development mode, with warnings as errors."""

import re
import sys

STRICT_PYTHON = (sys.executable, "-X", "dev", "-W", "error")
_SLOW_CALLBACK = re.compile(r"^Executing <.*> took [\d.]+ seconds\n", re.MULTILINE)


def problems(stderr):
    """Remove asyncio's reports of callbacks over 100 ms, which any pause of the process causes."""
    return _SLOW_CALLBACK.sub("", stderr)
