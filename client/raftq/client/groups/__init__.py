"""Makes several Raft groups look like one cluster. With one group, none of it runs."""
