"""One attempt of a task: its inputs, the call of its function, and the outcome to record."""
