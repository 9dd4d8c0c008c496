"""The interface that a task uses while it runs."""
