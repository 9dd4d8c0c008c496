"""Long polls: calls that wait for a task, a result or a value."""
