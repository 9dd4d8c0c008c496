"""Conversion of user-facing arguments, such as durations and task options, to their wire form."""
