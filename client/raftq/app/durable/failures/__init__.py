"""The exceptions that steps raise, and whether a retry of the task runs those steps again."""
