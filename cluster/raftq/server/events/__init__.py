"""Task events: a buffer of the most recent ones, and their delivery to subscribers."""
