"""The rows of `tests/integration/network/test_connection_faults.py`: one per kind of connection."""
