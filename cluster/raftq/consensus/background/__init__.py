"""Long-running work, done in slices between event-loop iterations or in a forked child."""
