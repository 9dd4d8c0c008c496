"""Writes fixtures of the current format for future versions to read; see storage/DESIGN.md."""
