"""The parts of `exception_records`."""
