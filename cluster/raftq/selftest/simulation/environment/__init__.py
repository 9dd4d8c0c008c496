"""Simulated sockets, disks and time. See docs/development/simulator.md."""
