"""The client-facing side of a node: native RPC, HTTP, long polls, forwarding and metrics.

This package handles connections, admission control and waiting. `raftq.consensus` orders the
commands, and `raftq.core` executes them. Every node serves every call.
"""
