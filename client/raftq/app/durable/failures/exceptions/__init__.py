"""The stored form of an exception, and its writer and reader; see `exception_records.py`."""
