"""Cluster membership: admitting peers, probation, and configuration changes."""
