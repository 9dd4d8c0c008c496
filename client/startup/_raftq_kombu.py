"""Teaches kombu `raftq://` when kombu is imported; it has no entry points for transports.

`raftq-kombu.pth` runs this at each start of Python. So it imports nothing, and leaves when it has
done its job. PYTEST_DONT_REWRITE: else pytest warns that a file of a plugin was imported before it.
"""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

TRANSPORT = "raftq.celery.transport:Transport"


class _Finder:
    def find_spec(self, name: str, path: object = None, target: object = None) -> "Any":
        """Find nothing but kombu's transports, as others would, and add ours when they load."""
        if name != "kombu.transport":
            return None
        from importlib.util import find_spec

        sys.meta_path = [each for each in sys.meta_path if each is not self]
        spec: Any = find_spec(name)
        load = spec.loader.exec_module

        def load_and_add(module: "Any") -> None:
            load(module)
            getattr(module, "TRANSPORT_ALIASES", {}).setdefault("raftq", TRANSPORT)

        spec.loader.exec_module = load_and_add
        return spec


sys.meta_path.insert(0, _Finder())
