"""A simulated cluster, its clients and its observers."""
