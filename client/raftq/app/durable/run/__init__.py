"""The state of the current run: its attempt, its open operations, and whether it may continue."""
