"""Credentials, roles and the tokens file, which clients and nodes must interpret alike."""
