"""An in-memory cluster: the real client and the real state machine, with no node in between.

Every request is encoded, validated by the node's own code, and applied as a log entry. There are no
sockets, disks or Raft, and time passes only when the test advances it.
"""
