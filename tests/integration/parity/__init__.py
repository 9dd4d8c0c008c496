"""One suite that runs both in testing mode and on a real node with a real worker.

This is a package so that its modules can share the node and the worker.
"""
