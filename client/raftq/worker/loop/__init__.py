"""The worker loop, which leases tasks, runs them, extends their leases and records outcomes."""
