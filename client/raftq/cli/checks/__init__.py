"""Query the nodes and report their problems, for `raftq doctor` and other commands."""
