"""Compact storage for tasks, from their enqueue until their eviction."""
