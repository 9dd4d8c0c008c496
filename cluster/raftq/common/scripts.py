"""The name of the module that Python was started with, as other processes know it."""

import sys
from pathlib import Path
from typing import Final

MAIN_MODULES: Final = ("__main__", "__mp_main__")


def importable_name(module: str) -> str | None:
    """Return the name under which other processes can import a module, if any."""
    if module not in MAIN_MODULES:
        return module
    started = sys.modules.get(module)
    spec = getattr(started, "__spec__", None)
    if spec is not None:
        return str(spec.name).removesuffix(".__main__")
    path = getattr(started, "__file__", None)
    return None if path is None else Path(path).stem
