"""The order in which concurrent async operations continue, which a replay must repeat."""
