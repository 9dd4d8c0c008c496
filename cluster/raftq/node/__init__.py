"""The `raftqd` process: settings, logging, and the wiring of the replica and the server.

It reads the settings, opens the data directory, and drains running requests before it exits.
"""
