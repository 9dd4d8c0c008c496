"""The requests that read a task's records from the cluster, and that write new ones."""
