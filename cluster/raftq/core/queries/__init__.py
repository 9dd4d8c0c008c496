"""Read-only queries: statuses, searches by filter, and why a task is not running."""
