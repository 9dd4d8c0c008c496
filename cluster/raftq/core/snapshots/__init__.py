"""Serialization of the whole state for snapshots and backups."""
