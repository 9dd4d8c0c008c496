"""One module for each `raftq` command or group of commands. `raftq.cli.dispatch` lists them."""
