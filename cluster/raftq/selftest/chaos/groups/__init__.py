"""`raftq chaos --groups`: injects faults into several Raft groups that share a queue."""
