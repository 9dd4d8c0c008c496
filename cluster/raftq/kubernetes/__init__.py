"""The programs that the Helm chart runs in its Jobs and init containers. They are not public."""
