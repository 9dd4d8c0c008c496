"""Watch the file through which an operator, or `raftq host`, requests a restart of the node.

A file works from another container and under any supervisor, and needs no token or certificate,
which may be what is being replaced.
"""

import asyncio
import logging
import os
import sys
from pathlib import Path
from typing import Final

from raftq.node.config import ConfigError, read_config
from raftq.node.credentials import NodeCredentials
from raftq.server.access.authentication import file_version

_log = logging.getLogger(__name__)
_POLL_SECONDS: Final = 1.0


class RestartFile:
    """Only a change after the construction is a request, so a file that remains is harmless."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen = file_version(path)

    async def wait_for_request(self) -> None:
        """Return when the file has changed. A node that could not start again keeps running."""
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            previous, self._seen = self._seen, file_version(self._path)
            if self._seen in (previous, None):
                continue
            try:
                NodeCredentials(read_config(sys.argv[1:], os.environ))
            except ConfigError as error:
                _log.error("restart_refused", extra={"error": str(error)})
            else:
                return
