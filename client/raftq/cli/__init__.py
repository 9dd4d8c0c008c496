"""The `raftq` command line, built on `raftq.client` and Typer.

Data goes to stdout and messages go to stderr. The broker only ever runs in a separate process.
"""
