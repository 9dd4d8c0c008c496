"""The deployment check: `app.replay` and `raftq replay` check stored tasks against the local code.

They use the worker's own replay on a copy of a task's records, and stop it before anything new.
"""
