"""The entry point of `raftq`.

`raftq node ready` runs every few seconds in a container, so its simple forms avoid importing Typer.
Everything else goes through `raftq.cli.commands`.
"""

import io
import os
import sys
from typing import Final

_EXIT_INTERRUPTED: Final = 130


def main() -> None:
    arguments = sys.argv[1:]
    if sys.platform == "win32":  # Pipes and files default to a legacy code page.
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
    try:
        if arguments[:2] == ["node", "ready"]:
            from raftq.cli.readiness import quick_ready

            code = quick_ready(arguments[2:], os.environ)
            if code is not None:
                sys.exit(code)
        from raftq.cli.commands import run

        run(arguments)
    except KeyboardInterrupt:  # During imports. A running command handles Ctrl-C itself.
        sys.exit(_EXIT_INTERRUPTED)


if __name__ == "__main__":
    main()
