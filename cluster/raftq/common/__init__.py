"""Small utilities that clients and nodes share, and that are not part of the protocol."""
