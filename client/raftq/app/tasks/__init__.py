"""Declared tasks: their options and arguments, and how calls and workflows are enqueued."""
