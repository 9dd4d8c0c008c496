"""A Django site that confirms orders by mail, using a raftq App and `on_commit`."""
