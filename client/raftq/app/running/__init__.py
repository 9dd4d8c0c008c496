"""The interface that a task uses while it runs, and the durable steps behind it."""
