"""The handlers of commands, and of the passage of time."""
