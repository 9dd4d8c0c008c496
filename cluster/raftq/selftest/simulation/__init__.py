"""Deterministic simulation of a whole cluster in one process, in virtual time, from one seed.

The nodes and clients run production code; only sockets, disks and time are replaced. See
docs/development/simulator.md.
"""
