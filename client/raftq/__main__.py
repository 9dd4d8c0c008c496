"""Run the `raftq` command with `python -m raftq`."""

from raftq.cli.main import main

if __name__ == "__main__":
    main()
