"""Code that exists only for the nodes and the records of older releases of raftq.

Changes of the application's own code are in `code_changes`.
"""
