"""Detects a node that is unfit to vote or lead, or whose state differs from the others'."""
