"""Replication of the log with Raft.

This package orders log entries and makes them durable on a quorum. It also owns leadership, the
leader's clocks and the links between nodes. `raftq.core` interprets the entries and `raftq.storage`
writes them to disk. The upper layers use `contract.Replica`.
"""
