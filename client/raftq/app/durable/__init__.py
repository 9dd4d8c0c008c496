"""Durable steps: recording what a task has acted on, and replaying it.

`journal.py` creates and connects the parts of one run. docs/development/durable-steps.md has a map
of the packages, follows one step through them, and defines their terms.
"""
