"""Executors run task code on an event loop, in threads or in child processes.

An executor starts, monitors and stops the code. It does not manage leases.
"""
