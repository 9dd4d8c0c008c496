"""This node's state machine, with its payloads, snapshots and offline replay."""
