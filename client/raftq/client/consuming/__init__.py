"""Building blocks for consumers of tasks: raftq's workers and the bridges to other frameworks."""
