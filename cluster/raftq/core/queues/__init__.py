"""The order in which ready tasks are leased, and the timers and rate limits that affect it."""
