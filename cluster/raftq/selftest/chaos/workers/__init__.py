"""Chaos tests for workers: misbehaving tasks and faults in workers, on a healthy cluster."""
