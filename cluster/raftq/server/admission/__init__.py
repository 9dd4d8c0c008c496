"""Decides whether the leader proposes a command, and answers the commands that it does not."""
