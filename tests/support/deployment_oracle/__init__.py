"""Checks what generated durable tasks do when their code changes while they are unfinished.

See docs/development/replay-oracle.md.
"""
