"""Connections to nodes, and the retries, deadlines and credentials of the calls on them."""
