"""The state machine: the deterministic queue logic that every node applies to the log.

It is a function from (state, command) to (state, reply, effects). It performs no I/O, reads no
clock, uses no randomness, logs nothing, awaits nothing and never iterates over a set, so all
replicas that apply the same entries reach the same state.
"""
