"""Checks that replays of generated durable tasks behave like one uninterrupted run.

See docs/development/replay-oracle.md.
"""
