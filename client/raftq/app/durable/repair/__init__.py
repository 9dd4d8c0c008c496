"""`raftq task repair`, which runs only the failed steps of a dead task again."""
