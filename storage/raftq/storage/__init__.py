"""The files of a node: the journal, the vote, snapshots and the data directory.

Data that was reported durable is present after any crash, or else its corruption is reported. Log
entries and snapshot chunks are opaque here, and `raftq.consensus` decides when to sync, truncate or
snapshot. See storage/DESIGN.md.
"""
