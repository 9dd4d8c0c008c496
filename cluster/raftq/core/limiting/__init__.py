"""Concurrency and rate limits of tasks, and the order in which blocked tasks start.

`limiter` is the entry point. `old_parking` has the rules for log entries before version 12.
"""
