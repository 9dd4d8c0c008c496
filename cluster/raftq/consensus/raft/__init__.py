"""The Raft rules that raftq implements itself: the log, pre-vote, quorums and durable acks."""
