"""Durable steps: recording what a task has acted on, and replaying it."""
