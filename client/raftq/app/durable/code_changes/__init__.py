"""Replays on other code than made the records: patches, versions, renamed and moved things."""
