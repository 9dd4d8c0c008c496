"""Download backups, keep them in a directory and take them on a schedule, for `raftq backup`."""
