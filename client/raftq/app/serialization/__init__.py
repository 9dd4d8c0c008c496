"""Serialization of task arguments, results and progress values."""
