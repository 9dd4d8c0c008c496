"""Warnings about a call that raftq accepts, but that may not do what its author meant."""

import os
import traceback
import warnings
from pathlib import Path
from typing import Final

_PACKAGE: Final = f"{Path(__file__).parents[2]}{os.sep}"


def warn_caller(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning that points to the nearest caller outside raftq."""
    paths = [frame.filename for frame in reversed(traceback.extract_stack())]
    outside = (level for level, path in enumerate(paths, 1) if not path.startswith(_PACKAGE))
    warnings.warn(message, category, stacklevel=next(outside, 2))
